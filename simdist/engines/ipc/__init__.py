"""Tensor exchange between worker blocks in different processes."""
