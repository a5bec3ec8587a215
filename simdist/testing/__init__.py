"""Tests for your own optimizer, codec, compressor or schedule."""

from simdist.testing.method_check import CheckFailed, CheckReport, check_method

__all__ = ["CheckFailed", "CheckReport", "check_method"]
