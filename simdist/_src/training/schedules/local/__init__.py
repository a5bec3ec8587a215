"""Local-update schedules, in which replicas train independently between synchronizations."""
