"""Event-driven execution, for schedules whose workers make different requests."""
