"""Connection to Ray: either a private instance started on this machine ("embedded") or a running cluster."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import count_cores
from simdist._src.engines.ray.address import RayHead, find_head
from simdist._src.engines.ray.embedded import (
    EMBEDDED_RESOURCE,
    bind_to_loopback,
    ignore_uv,
    preload_workers,
    preserve_sigterm_handler,
    shutdown_ray,
    start_embedded,
    stop_instance,
)
from simdist._src.engines.ray.internals import find_private
from simdist._src.engines.ray.runtime_env import build_runtime_env, upload_full_package
from simdist._src.engines.ray.waiting import Wait, announce_blocking, collect_reports, wait_for_start

#: Holds the patch that collects Ray's reports while simdist is connected.
_collected_reports = ExitStack()


def normalize_address(address: str | None) -> str | None:
    """Return the cluster address, mapping Ray's ``local`` to None, which starts a private local Ray instance."""
    return None if address == "local" else address


def has_user_connection() -> bool:
    """Return whether this process is connected to a Ray that simdist did not start, whose nodes may be anywhere."""
    ray = sys.modules.get("ray")
    return ray is not None and ray.is_initialized() and EMBEDDED_RESOURCE not in ray.cluster_resources()


def is_in_task() -> bool:
    """Return whether this process runs a Ray task or actor, and is thus on a node already."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized() or is_client():
        return False
    return bool(ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


def is_client() -> bool:
    """Return whether the user's connection is a Ray Client (``ray://``), which lacks parts of Ray's interface."""
    client = sys.modules.get("ray.util.client")
    return client is not None and bool(client.ray.is_connected())


def submit_to_each_node(function: Callable[[], Any]) -> dict[Any, str]:
    """Call ``function`` on every live node that has CPUs, without reserving one; return the addresses by reference."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    task = ray.remote(function)
    addresses = {}
    for node in ray.nodes():
        if node["Alive"] and node["Resources"].get("CPU"):
            strategy = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
            addresses[task.options(num_cpus=0, scheduling_strategy=strategy).remote()] = node["NodeManagerAddress"]
    return addresses


def ask_each_node[T](function: Callable[[], T]) -> list[T]:
    """Return the results of :func:`submit_to_each_node`, skipping nodes that fail or do not respond in time."""
    import ray

    addresses = submit_to_each_node(function)
    missing = wait_for_start([*addresses], Wait(lambda: "Ray to start a process on each node"))
    answers = []
    for reference in (known for known in addresses if known not in missing):
        with suppress(ray.exceptions.RayError):
            answers.append(ray.get(reference))
    return answers


def connect(address: str | None, actors: int) -> bool:
    """Connect to the embedded Ray or to a cluster; return False if Ray was already initialized.

    A local Ray gets at least one CPU slot per actor, so that surplus actors share cores instead of waiting forever (see
    :mod:`simdist._src.engines.ray.embedded`). For a cluster, this package and the working directory are uploaded (see
    :mod:`simdist._src.engines.ray.runtime_env`).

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
    if address is None:
        _collect_reports()
        with announce_blocking("the private Ray instance to start"):
            start_embedded(max(count_cores(), actors), log_to_driver=False, logging_level=logging.ERROR)
        return True
    stop_instance()  # the address "auto" could otherwise resolve to it
    head = find_head(address)
    env = build_runtime_env()
    try:
        with ignore_uv():
            _attach(head, env)
        # Under `uv run`, Ray would start every worker through uv, and try in vain on a node that lacks it.
        if _is_under_uv() and _nodes_have_uv():
            disconnect()
            _attach(head, build_runtime_env())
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
    _collected_reports.close()


def first_line(error: BaseException | None) -> str:
    """Return the first line of an error's message."""
    lines = str(error).strip().splitlines() if error else []
    return lines[0] if lines else type(error).__name__


def _collect_reports() -> bool:
    """Collect Ray's reports until :func:`disconnect`, and return whether the installed Ray allows that."""
    _collected_reports.close()
    return _collected_reports.enter_context(collect_reports())


def _attach(head: RayHead, env: dict[str, Any]) -> None:
    import ray

    # Only the nodes' logs say why a worker cannot start.
    receives_logs = _collect_reports()
    with (
        announce_blocking(f"the Ray cluster at {head.address} to accept this process and the working directory"),
        preserve_sigterm_handler(),
        upload_full_package(),
        bind_to_loopback() if head.loopback else nullcontext(),
    ):
        ray.init(address=head.address, runtime_env=env, log_to_driver=receives_logs, logging_level=logging.ERROR)


def _is_under_uv() -> bool:
    """Return whether Ray would pass the environment of ``uv run`` on to its workers."""
    is_enabled = find_private("ray._private.ray_constants:RAY_ENABLE_UV_RUN_RUNTIME_ENV")
    find_command = find_private("ray._private.runtime_env.uv_runtime_env_hook:_get_uv_run_cmdline")
    return bool(is_enabled and find_command and find_command())


def _nodes_have_uv() -> bool:
    # A local function is pickled by value, so it also runs on a node that gets simdist's dependencies only from uv.
    def has_uv() -> bool:
        return subprocess.run("uv --version", shell=True, capture_output=True).returncode == 0

    return all(ask_each_node(has_uv))
