"""Clean up after the tests that read the fixtures of releases."""

from tests.compat.archives import UNPACKED


def pytest_sessionfinish() -> None:
    """Remove the unpacked fixtures now, because pytest-xdist kills a process that is slow to exit."""
    UNPACKED.close()
