"""Comparison of runs: grouping into methods, loss metrics, confidence intervals and rankings."""
