"""Conversion of saved worker states, as plain data, from one mesh to another."""
