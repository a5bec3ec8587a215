"""The driver for event-driven runs, whose workers make different requests."""
