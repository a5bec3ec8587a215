"""Batched matrix kernels (orthonormalization, Newton-Schulz, truncated SVD) and their cost models."""
