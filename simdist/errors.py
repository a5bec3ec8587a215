"""The error that invalid input raises."""

from simdist._src.base.errors import InputError

__all__ = ["InputError"]
