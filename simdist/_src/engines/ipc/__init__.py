"""Tensor exchange between the processes that host a run's workers."""
