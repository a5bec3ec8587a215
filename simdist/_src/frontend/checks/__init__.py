"""Tests for your own optimizer, codec, compressor or schedule."""

from simdist._src.frontend.checks.method_check import CheckFailed, CheckReport, check_method

__all__ = ["CheckFailed", "CheckReport", "check_method"]
