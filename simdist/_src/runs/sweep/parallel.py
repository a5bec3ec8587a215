"""Parallel execution of sweep points as Ray tasks, on this machine or on a cluster.

A point with a local engine is a task that reserves ``engine.threads`` CPUs (one by default). A point with the ``ray``
engine is a task that reserves none and starts its actors on the same cluster; such a point starts only when there are
CPUs for all its actors. Losses, bytes and simulated times match those of a sequential sweep.
"""

from __future__ import annotations

import functools
import gc
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from simdist._src.base.errors import InputError
from simdist._src.base.machine.allocator import release_freed_memory
from simdist._src.base.machine.numerics_fingerprint import MACHINE_TITLES, NumericsFingerprint, describe_mismatches
from simdist._src.base.settings.registry import MAIN
from simdist._src.base.user_frames import describe_error
from simdist._src.engines.ray.cluster import has_user_connection
from simdist._src.engines.ray.node_checks import survey_nodes
from simdist._src.runs.builders import assign_actor_blocks
from simdist._src.runs.code_hash import Reference
from simdist._src.runs.input_consistency import DriverInputs
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.recorder import Recorder
from simdist._src.runs.storage.schemas import Environment, read_json
from simdist._src.runs.sweep.runner import Launcher, Point, PointFn
from simdist._src.runs.sweep.shared_starts import SharedStart, find_starts, load_checked, make_job, pack_inputs
from simdist._src.runs.user_code import Hashes, pin_user_code, watch_user_code


def make_parallel_launcher(run_point: PointFn, at_once: int | None, ray_address: str | None) -> Launcher:
    """Return a function that runs sweep points in parallel on the connected Ray cluster.

    Args:
        run_point: runs one point. Its functions must be importable on the cluster's nodes.
        at_once: the maximum number of concurrent points. Defaults to the cluster's capacity.
        ray_address: address of the cluster, or None for an embedded Ray instance.
    """
    numerics = _NumericsCheck()

    def is_remote() -> bool:
        return ray_address is not None or has_user_connection()

    def carry_out(todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]:
        from simdist._src.engines.ray.tasks import run_folder_jobs

        for text in collect_parallel_warnings([point.scenario for point in todo]):
            board.print_line(text)
        refuse = any(point.scenario.engine.other_arithmetic == "refuse" for point in todo)
        if refuse and is_remote():
            numerics.add([(node.name, node.arithmetic) for node in survey_nodes()], board, refuse)
        by_name = {point.name: point for point in todo}
        fill_one = functools.partial(_run_in_task, run_point, ray_address, sys.argv)
        # Local tasks read the driver's own files; the sweep checks at the end whether the data changed.
        starts, failures = find_starts(todo) if is_remote() else ({}, {})
        yield from ((by_name[name], message) for name, message in failures.items())
        calls = []
        for point in (point for point in todo if point.name not in failures):
            start = starts.get(point.name)
            inputs = pack_inputs(point.scenario, start)
            fill = functools.partial(fill_one, inputs, start, _pin_notebook_code(point), str(out / point.name))
            job = make_job(point.name, fill, point.scenario)
            calls.append(replace(job, actors=_actor_cpus(point.scenario, ray_address)))
        # The user's own connection may lead to this machine or to a cluster, so each task finds out for itself.
        here = None if ray_address is None and is_remote() else not is_remote()
        for name, message in run_folder_jobs(calls, out, at_once, board.print_line, here=here):
            point, folder = by_name[name], out / name
            if is_remote() and detect_folder_kind(folder) == "run":
                # Store this machine's paths instead of the paths of the node's copies.
                Recorder(folder).write_scenario(point.scenario.to_yaml())
                nodes = read_json(folder / "environment.json", Environment).get("nodes") or []
                numerics.add([(node["name"], node["arithmetic"]) for node in nodes], board, refuse)
            yield point, message

    return carry_out


class _NumericsCheck:
    """A check that all sweep points run on nodes with the same floating-point behavior."""

    def __init__(self) -> None:
        self._seen: list[tuple[str, NumericsFingerprint]] = []
        self._warned = False

    def add(self, nodes: Sequence[tuple[str, NumericsFingerprint]], board: SweepObserver, refuse: bool) -> None:
        """Register more nodes. If their numerics differ, warn once, or raise InputError if ``refuse`` is set."""
        self._seen += [node for node in nodes if node not in self._seen]
        if self._warned or not (mixed := describe_mismatches(self._seen, MACHINE_TITLES)):
            return
        message = f"nodes have different floating-point behavior ({mixed}), so losses of points also differ by rounding"
        if refuse:
            raise InputError(
                f"engine.other_arithmetic: got 'refuse', and {message}; expected identical nodes, or 'warn'"
            )
        self._warned = True
        board.print_line(f"warning: {message}")


def count_required_cpus(scenario: Scenario, ray_address: str | None = None) -> int:
    """Return the number of CPUs that a sweep point needs for its task or its Ray actors."""
    actors = len(assign_actor_blocks(scenario, ray_address)) if scenario.engine.name == "ray" else 0
    return (scenario.engine.threads or 1) * max(1, actors)


def collect_parallel_warnings(scenarios: Sequence[Scenario]) -> list[str]:
    """Return warnings to show before running ``scenarios`` in parallel."""
    # Ray sets OMP_NUM_THREADS to the number of CPUs of a task.
    stacked = [
        scenario for scenario in scenarios if scenario.engine.name == "stacked" and scenario.engine.threads is None
    ]
    if not stacked:
        return []
    warning = (
        f"engine.threads: {len(stacked)} points with engine 'stacked' run on one core each instead of all cores, so "
        "sums may round differently than in a single run; --set engine.threads=N gives each N cores"
    )
    return [warning]


def _actor_cpus(scenario: Scenario, ray_address: str | None) -> float:
    if scenario.engine.name != "ray":
        return 0
    # CUDA actors divide all of the cluster's GPUs among themselves.
    return math.inf if scenario.engine.device == "cuda" else count_required_cpus(scenario, ray_address)


def _pin_notebook_code(point: Point) -> dict[Reference, Hashes]:
    """Return the hashes that a task cannot compute, because it has no notebook."""
    pinned = pin_user_code(point.scenario.to_dict())
    return {reference: hashes for reference, hashes in pinned.items() if reference.source == MAIN}


def _run_in_task(
    run_point: PointFn,
    ray_address: str | None,
    command: list[str],
    inputs: DriverInputs,
    start: SharedStart | None,
    notebook_code: Mapping[Reference, Hashes],
    shown: str,
    folder: Path,
) -> str:
    """Run one point inside a Ray task and return its error message, or an empty string on success."""
    sys.argv = list(command)  # so that environment.json records the user's command
    try:
        scenario = load_checked(inputs, start)
        # The task is already connected, so the address only appears in the command that resumes the point.
        address = ray_address if scenario.engine.name == "ray" else None
        with watch_user_code(notebook_code):
            run_point(scenario, folder, progress=False, ray_address=address, saved=inputs.config.data)
    except Exception as error:  # a failed point must not abort the others
        return describe_error(error).replace(str(folder), shown)
    finally:  # Ray reuses this process for further points
        gc.collect()
        release_freed_memory()
    return ""
