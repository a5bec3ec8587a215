"""Schedules that tolerate Byzantine or straggling workers."""
