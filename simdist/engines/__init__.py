"""Execution engines, which host the workers and drive their programs."""
