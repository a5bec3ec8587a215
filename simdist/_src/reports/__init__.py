"""Comparisons of runs, and the tables, figures and pages that show them."""
