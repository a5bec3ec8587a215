"""Shared test configuration: one thread per process, sampling of parameter grids, and one shared Ray."""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from unittest import mock

# before torch and numpy are imported, which read these once (hence E402); 2 test processes share 2 cores
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(_name, "1")
# Ray would kill our actors if other processes filled the memory of a shared machine.
os.environ.setdefault("RAY_memory_monitor_refresh_ms", "0")
# Otherwise a call of Ray's API without a connection starts a default Ray, which lacks simdist's isolation and stays.
os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"
# Tests replace parts of simdist, which the key of a cached plan cannot know.
os.environ["SIMDIST_PLAN_CACHE"] = "0"

import pytest  # noqa: E402
import torch  # noqa: E402
import typer.main  # noqa: E402
from hypothesis import settings  # noqa: E402

from simdist._src.base.machine.gc_control import freeze_objects  # noqa: E402
from simdist._src.engines.ray.embedded import stop_embedded, stop_instance  # noqa: E402
from tests.base.files.offline_stores import register_offline_stores  # noqa: E402
from tests.sampling import find_uncovered_cases, release_quick_cases  # noqa: E402
from tests.warm_python import WARM_PYTHON, WarmPython  # noqa: E402

torch.set_num_threads(1)
register_offline_stores()
# Without any handler, the warnings that libraries log would appear in the error output that tests check.
logging.getLogger().addHandler(logging.NullHandler())

# a shared machine may stall for seconds, which says nothing about the code
settings.register_profile("simdist", deadline=None, derandomize=bool(os.environ.get("CI")))
settings.load_profile("simdist")


_ENVIRONMENT = dict(os.environ)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that select cases and overwrite the recorded runs in tests/history."""
    parser.addoption("--all-cases", action="store_true", help="also run the cases that `cover` markers leave out")
    parser.addoption("--rewrite-history", action="store_true", help="overwrite the recorded runs in tests/history")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Hide the imported modules and collected tests from the garbage collector, which would rescan them constantly."""
    gc.disable()
    try:
        return (yield)
    finally:
        freeze_objects()
        gc.set_threshold(10_000, 10, 30)  # the default spends a twentieth of the time in collections
        gc.enable()


def pytest_collection_finish() -> None:
    """Reject test modules that change environment variables on import, since that affects all other tests."""
    names = {name for name, _ in _ENVIRONMENT.items() ^ os.environ.items()}
    if changed := {name for name in names if not name.startswith(("RAY_", "TORCH"))}:  # these by Ray and torch
        raise pytest.UsageError(f"importing the tests changed {', '.join(sorted(changed))} in the environment")


_on_ray: set[Path] = set()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Sample parameter grids before ``-m`` deselects tests, then move the files that share a Ray to the front."""
    if not config.getoption("--all-cases"):
        uncovered = find_uncovered_cases(items)
        config.hook.pytest_deselected(items=list(uncovered))
        items[:] = [item for item in items if item not in uncovered]
    release_quick_cases(items)
    yield
    _on_ray.update(item.path for item in items if "cluster" in getattr(item, "fixturenames", ()))
    items.sort(key=lambda item: item.path not in _on_ray)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that lacks its GPU, and release the reused actors before one that may need their places."""
    if item.get_closest_marker("gpu") and not torch.cuda.is_available():
        pytest.skip("needs a CUDA device")
    shared = sys.modules.get("tests.engines.ray.shared")
    if shared and "warm_actors" not in getattr(item, "fixturenames", ()):
        shared.stop_actors()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the embedded Ray before a file that does not share it. The fork server stays, to speed up later starts."""
    keep = nextitem is not None and (nextitem.path == item.path or nextitem.path in _on_ray)
    if keep:
        return
    if shared := sys.modules.get("tests.engines.ray.shared"):
        shared.end()
    stop_instance()


def pytest_sessionfinish() -> None:
    """Stop the shared Ray if the session ended early, before interpreter shutdown makes that impossible."""
    if shared := sys.modules.get("tests.engines.ray.shared"):
        shared.end()
    stop_embedded()
    WARM_PYTHON.close()


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Identify bytes by length: gzip data contains a timestamp, and all xdist workers must agree on test IDs."""
    return f"{argname}-{len(val)}-bytes" if isinstance(val, bytes) else None


@pytest.fixture(scope="session", autouse=True)
def _reuse_parsers() -> Iterator[None]:
    """Build the command line's parsers once. Typer rebuilds them on every call, which is slower than many commands.

    Test modules that import ``get_command`` keep the original, so they cannot change the shared parsers.
    """
    with mock.patch.object(typer.main, "get_command", cache(typer.main.get_command)):
        yield


@pytest.fixture(scope="session", autouse=True)
def _private_state(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the masked arguments of launches out of the user's home directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="session")
def warm_python() -> WarmPython:
    """Runs Python commands in their own processes without importing torch each time."""
    return WARM_PYTHON


@pytest.fixture(scope="module")
def warm_host() -> Iterator[None]:
    """Forks the host of each launch from ``warm_python``. Not for tests of how a rank's interpreter starts or ends."""
    from tests.extras.launcher.warm_host import fork_hosts

    with fork_hosts():
        yield


@pytest.fixture(scope="module")
def cluster() -> None:
    """One embedded Ray, with room for four actors, for all tests that ask for it."""
    from tests.engines.ray import shared

    shared.begin()


@pytest.fixture
def warm_actors(cluster: None) -> Iterator[None]:
    """The shared Ray, on which consecutive runs and tests reuse their actors' processes. Not for tests of failures."""
    from tests.engines.ray import shared

    with shared.reuse_actors():
        yield
