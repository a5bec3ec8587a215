"""Fixtures of the tests that read what releases stored, and the clean-up after them."""

from dataclasses import replace

import pytest

from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.clock.timing.compute.eager_costs import EagerCosts
from tests.compat.archives import UNPACKED


@pytest.fixture
def released_cpu_core(monkeypatch):
    """Give ``cpu-core`` the constants of releases 0.8.0 to 0.10.0, with which their times were stored."""
    released = replace(devices.get("cpu-core"), eager=EagerCosts(441e-6, 5.2))
    monkeypatch.setitem(devices._entries, "cpu-core", released)


def pytest_sessionfinish() -> None:
    """Remove the unpacked fixtures now, because pytest-xdist kills a process that is slow to exit."""
    UNPACKED.close()
