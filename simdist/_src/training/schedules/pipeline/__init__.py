"""Schedules for models that are split into pipeline stages (``mesh.stages``)."""
