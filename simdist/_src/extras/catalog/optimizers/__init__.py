"""Optimizers of other papers."""
