"""Synchronization schedules of other papers."""
