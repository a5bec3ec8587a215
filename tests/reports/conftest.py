"""Fixtures of these tests."""

from tests.runs.storage.synthetic_runs import write_run

__all__ = ["write_run"]
