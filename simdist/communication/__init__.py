"""Byte accounting for communication: collective algorithms, operation descriptors and the ledger.

This package counts bytes only; :mod:`simdist.timing` converts them to simulated time.
"""
