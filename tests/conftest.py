"""Set-up of every test: one thread per process, and repeatable draws in CI."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

# before torch and numpy are imported, which read these once (hence E402); 2 test processes share 2 cores
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(_name, "1")
# others may fill the memory of a shared machine, for which Ray would end our actors
os.environ.setdefault("RAY_memory_monitor_refresh_ms", "0")

import pytest  # noqa: E402
import torch  # noqa: E402
from hypothesis import settings  # noqa: E402

from tests.sampling import mark_unsampled_as_slow  # noqa: E402

torch.set_num_threads(1)

# a shared machine may stall for seconds, which says nothing about the code
settings.register_profile("simdist", deadline=None, derandomize=bool(os.environ.get("CI")))
settings.load_profile("simdist")


_ENVIRONMENT = dict(os.environ)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Let somebody who means it record the runs of tests/history anew."""
    parser.addoption("--rewrite-history", action="store_true", help="record the runs of tests/history anew")


def pytest_collection_finish() -> None:
    """Refuse modules that change the environment where they are imported, which is that of all other tests too."""
    names = {name for name, _ in _ENVIRONMENT.items() ^ os.environ.items()}
    if changed := {name for name in names if not name.startswith(("RAY_", "TORCH"))}:  # these by Ray and torch
        raise pytest.UsageError(f"importing the tests changed {', '.join(sorted(changed))} in the environment")


_on_ray: set[Path] = set()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Iterator[None]:
    """Sample parameter grids before ``-m`` deselects tests, then move the files that share a Ray to the front."""
    mark_unsampled_as_slow(items)
    yield
    _on_ray.update(item.path for item in items if "cluster" in getattr(item, "fixturenames", ()))
    items.sort(key=lambda item: item.path not in _on_ray)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the shared Ray before a file that does not use it, also if a test requested it at run time."""
    keep = nextitem is not None and (nextitem.path == item.path or nextitem.path in _on_ray)
    if not keep and (shared := sys.modules.get("tests.ray.shared")):
        shared.end()


def pytest_sessionfinish() -> None:
    """Stop the shared Ray if the session ended early, before interpreter shutdown makes that impossible."""
    if shared := sys.modules.get("tests.ray.shared"):
        shared.end()


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Name bytes by their length: gzip writes the time into them, and both test processes must name a case alike."""
    return f"{argname}-{len(val)}-bytes" if isinstance(val, bytes) else None


@pytest.fixture(scope="module")
def cluster() -> None:
    """One embedded Ray, with room for four actors, for all tests that ask for it."""
    from tests.ray import shared

    shared.begin()
