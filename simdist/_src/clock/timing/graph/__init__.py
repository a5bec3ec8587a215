"""A training step as a task graph, and the evaluation of its start and end times."""
