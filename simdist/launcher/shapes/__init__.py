"""``simdist launch --shapes-only``: tensors without data, and a few ranks that stand for all."""
