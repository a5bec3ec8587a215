"""Bytes and simulated time, computed from records without tensors."""
