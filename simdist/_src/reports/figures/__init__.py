"""Matplotlib figures for reports and ``runs.plot``."""
