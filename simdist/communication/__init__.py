"""Byte accounting for communication: collective algorithms, tensor-free operation records and the transfer log.

This package counts bytes only; :mod:`simdist.timing` converts them to simulated time.
"""
