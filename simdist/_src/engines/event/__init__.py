"""Discrete-event execution, for schedules such as gossip whose workers do not all run the same operations."""
