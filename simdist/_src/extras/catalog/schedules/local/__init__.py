"""Variants of the local-update schedules."""
