"""Connection to Ray: either a private instance started on this machine ("embedded") or a running cluster."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

from simdist.errors import InputError
from simdist.machine.limits import count_cores
from simdist.ray.address import find_head
from simdist.ray.embedded import (
    EMBEDDED_RESOURCE,
    bind_to_loopback,
    preload_workers,
    preserve_sigterm_handler,
    shutdown_ray,
    start_embedded,
    stop_instance,
)
from simdist.ray.internals import patch_private
from simdist.ray.runtime_env import build_runtime_env, upload_full_package

#: Holds the patch that hides Ray's reports while simdist is connected.
_hidden_reports = ExitStack()


def normalize_address(address: str | None) -> str | None:
    """Return the cluster address, mapping Ray's ``local`` to None, which starts a private local Ray instance."""
    return None if address == "local" else address


def has_user_connection() -> bool:
    """Return whether this process is connected to a Ray that simdist did not start, whose nodes may be anywhere."""
    ray = sys.modules.get("ray")
    return ray is not None and ray.is_initialized() and EMBEDDED_RESOURCE not in ray.cluster_resources()


def connect(address: str | None, actors: int) -> bool:
    """Connect to the embedded Ray or to a cluster; return False if Ray was already initialized.

    A local Ray gets at least one CPU slot per actor, so that surplus actors share cores instead of waiting forever (see
    :mod:`simdist.ray.embedded`). For a cluster, this package and the working directory are uploaded (see
    :mod:`simdist.ray.runtime_env`).

    Raises:
        InputError: if no Ray head responds at the address, or the working directory cannot be uploaded.
    """
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    os.environ.setdefault("RAY_DEDUP_LOGS", "0")
    # The peers of a lost actor all fail too, but only the first error is informative.
    os.environ.setdefault("RAY_IGNORE_UNHANDLED_ERRORS", "1")
    # The event log is unused, and Ray aborts if its directory belongs to another account.
    os.environ.setdefault("RAY_event_log_reporter_enabled", "0")
    # On a busy machine, Ray may take longer than the default 30 s to start.
    os.environ.setdefault("RAY_raylet_start_wait_time_s", "120")
    # Ray adds this value (default: 15) to the workers' niceness; keep the niceness that the user chose.
    os.environ.setdefault("RAY_worker_niceness", "0")
    address = normalize_address(address)
    if address is None:
        preload_workers()
    import ray

    # In notebooks, Ray would suggest installing packages for its widgets.
    logging.getLogger("ray.widgets.util").setLevel(logging.ERROR)
    if ray.is_initialized():
        return False
    logging_options: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}
    if address is None:
        _set_ray_reports(shown=False)
        start_embedded(max(count_cores(), actors), **logging_options)
        return True
    stop_instance()  # the address "auto" could otherwise resolve to it
    head = find_head(address)
    env = build_runtime_env()
    _set_ray_reports(shown=False)
    try:
        with preserve_sigterm_handler(), upload_full_package(), bind_to_loopback() if head.loopback else nullcontext():
            ray.init(address=head.address, runtime_env=env, **logging_options)
    except ray.exceptions.RuntimeEnvSetupError as error:
        with suppress(Exception):  # close the partial connection; the relevant error is raised below
            disconnect()
        raise InputError(
            f"got the working directory {os.getcwd()!r}, which cannot be uploaded to the Ray cluster "
            f"({first_line(error)}); expected the scenario's folder: run simdist there, or list files that the nodes "
            "do not need in .rayignore"
        ) from error
    except (ConnectionError, RuntimeError, ValueError, OSError) as error:
        raise InputError(
            f"--ray-address: got {address!r}, which cannot be used ({first_line(error)}); "
            f"expected HOST:PORT of a running Ray head"
        ) from error
    return True


@contextmanager
def keep_connected(address: str | None, actors: int) -> Iterator[None]:
    """Keep one Ray connection open across several runs."""
    started = connect(address, actors)
    try:
        yield
    except BaseException:
        if started:
            stop_instance()  # unlike disconnecting, this waits until no task can write to a run folder any more
        raise
    finally:
        if started:
            disconnect()


def disconnect() -> None:
    """Disconnect from Ray. An embedded Ray keeps running for the next connection."""
    shutdown_ray()
    _set_ray_reports(shown=True)


def first_line(error: BaseException | None) -> str:
    """Return the first line of an error's message."""
    lines = str(error).strip().splitlines() if error else []
    return lines[0] if lines else type(error).__name__


def _set_ray_reports(shown: bool) -> None:
    """Enable or disable Ray's verbose reports of lost processes on stdout; simdist's errors summarize them.

    Ray has no setting for this, so a private function is patched. If that function is missing, the reports stay
    enabled.
    """
    _hidden_reports.close()
    if not shown:
        _hidden_reports.enter_context(
            patch_private("ray._private.worker", "print_to_stdstream", lambda _: lambda *args, **kwargs: None)
        )
