"""Gradient compression, robust aggregation and attacks of other papers."""
