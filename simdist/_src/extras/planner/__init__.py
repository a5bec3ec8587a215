"""Estimates of bytes, step time and memory from tensor shapes (``simdist plan``)."""
