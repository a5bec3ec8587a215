"""Byte accounting for communication: collective algorithms, tensor-free operation records and the transfer log.

This package counts bytes only; :mod:`simdist._src.clock.timing` converts them to simulated time.
"""
