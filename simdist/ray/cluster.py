"""Ray itself: an embedded one on this machine, or a running cluster to attach to."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import torch

from simdist.errors import InputError
from simdist.ray.address import find_head
from simdist.ray.embedded import end_ray, on_loopback, signals_left_alone, start_embedded
from simdist.ray.runtime_env import package_whole, runtime_env


def cores() -> int:
    """Return how many cores this process may use."""
    try:
        return len(os.sched_getaffinity(0))
    except AttributeError:  # not on macOS
        return os.cpu_count() or 1


def default_actors(device: str) -> int:
    """Return one actor per core of this machine, or per GPU when the tensors live there."""
    return max(1, torch.cuda.device_count()) if device == "cuda" else cores()


def given(address: str | None) -> str | None:
    """Return the address of a cluster; None for an embedded Ray, which Ray itself calls ``local``."""
    return None if address == "local" else address


def connect(address: str | None, actors: int) -> bool:
    """Start an embedded Ray, or attach to a running one; return whether this call started it.

    The embedded one has as many CPU slots as there are actors, so that more actors than cores share the cores instead
    of waiting for ever (see :mod:`simdist.ray.embedded`). To a cluster this package and the working
    directory travel along (see :mod:`simdist.ray.runtime_env`).

    Raises:
        InputError: when no Ray head answers at the address, or the working directory cannot travel.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.setdefault("RAY_DEDUP_LOGS", "0")
    # errors of the peers of a lost actor, of which the first says it all
    os.environ.setdefault("RAY_IGNORE_UNHANDLED_ERRORS", "1")
    # events that nobody reads, at a place where another account than the node's may not write: Ray would abort
    os.environ.setdefault("RAY_event_log_reporter_enabled", "0")
    # a busy machine may take longer than the default half a minute to start Ray
    os.environ.setdefault("RAY_raylet_start_wait_time_s", "120")
    # workers add this to the niceness of this process, whose own is what its user has chosen; Ray's default is 15
    os.environ.setdefault("RAY_worker_niceness", "0")
    import ray

    # in a notebook it would ask for packages that draw its own tables there
    logging.getLogger("ray.widgets.util").setLevel(logging.ERROR)
    if ray.is_initialized():
        return False
    address = given(address)
    quiet: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    if address is None:
        _news(shown=False)
        start_embedded(max(cores(), actors), **quiet)
        return True
    head = find_head(address)
    travels = runtime_env()
    _news(shown=False)
    try:
        with signals_left_alone(), package_whole(), on_loopback() if head.loopback else nullcontext():
            ray.init(address=head.address, runtime_env=travels, **quiet)
    except ray.exceptions.RuntimeEnvSetupError as error:
        with suppress(Exception):  # what has been opened of the connection; the error that counts is raised below
            disconnect()
        raise InputError(
            f"got the working directory {os.getcwd()!r}, which cannot be sent to the Ray cluster "
            f"({first_line(error)}); expected the folder of the scenario: run simdist there, or list in "
            ".rayignore what the nodes do not need"
        ) from error
    except (ConnectionError, RuntimeError, ValueError, OSError) as error:
        raise InputError(
            f"--ray-address: got {address!r}, which cannot be used ({first_line(error)}); "
            f"expected HOST:PORT of a running Ray head"
        ) from error
    return True


@contextmanager
def kept_alive(address: str | None, actors: int) -> Iterator[None]:
    """Hold one Ray open for several runs, so that each does not wait for its own to start."""
    started = connect(address, actors)
    try:
        yield
    finally:
        if started:
            disconnect()


def disconnect() -> None:
    """Leave a Ray that :func:`connect` has started or attached to; an embedded one ends."""
    end_ray()
    _news(shown=True)


def first_line(error: BaseException | None) -> str:
    """Return the first line of an error's message."""
    lines = str(error).strip().splitlines() if error else []
    return lines[0] if lines else type(error).__name__


def _news(shown: bool, _own: list[Any] = []) -> None:  # noqa: B006 - a list on purpose: it keeps Ray's own function
    """Have Ray print its own news of lost processes, tens of lines on stdout, or not: our errors say it in a sentence.

    There is no setting for it. Where a version of Ray does it otherwise, its news are printed.
    """
    import ray._private.worker as inside

    if not shown and not _own and hasattr(inside, "print_to_stdstream"):
        _own.append(inside.print_to_stdstream)
        inside.print_to_stdstream = lambda *_, **__: None
    elif shown and _own:
        inside.print_to_stdstream = _own.pop()
