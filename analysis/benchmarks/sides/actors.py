"""Measure the startup time, startup CPU time and step time of Ray actors.

CPU time covers this process's engine and all descendant processes, as reported by Linux.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from analysis.benchmarks.sides.report import report
from simdist.ray import embedded as ray_embedded
from simdist.runs.builders import build_engine, build_job, build_task
from simdist.scenario.loading import load_scenario

TICK = 1 / os.sysconf("SC_CLK_TCK")


def cpu_seconds() -> float:
    """Return the user and system time of this process and its descendants, including reaped ones."""
    parent_of, used = {}, {}
    for entry in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = entry.read_text().rpartition(")")[2].split()
        except OSError:  # the process has exited
            continue
        process = int(entry.parent.name)
        parent_of[process], used[process] = int(fields[1]), sum(map(int, fields[11:15])) * TICK

    def ours(process: int) -> bool:
        return process == os.getpid() or (process in parent_of and ours(parent_of[process]))

    return sum(seconds for process, seconds in used.items() if ours(process))


@contextmanager
def no_server(_: Path) -> Iterator[list[str]]:
    """Replace the fork server with a no-op, so that Ray starts its own workers."""
    yield []


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("scenario")
    parser.add_argument("--set", action="append", default=[], dest="changes")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--each-imports", action="store_true", help="without the fork server")
    given = parser.parse_args()
    if given.each_imports:
        vars(ray_embedded)["fork_server"] = no_server
    scenario = load_scenario(given.scenario, given.changes)
    engine = build_engine(scenario, build_job(scenario, build_task(scenario)))
    cpu, began = cpu_seconds(), time.monotonic()
    with engine:
        started, cpu = time.monotonic(), cpu_seconds() - cpu
        ends, losses = [started], []
        for outcome in engine.steps(1, given.steps):
            ends.append(time.monotonic())
            losses.append(outcome.report["train_loss"])
    report(
        start_seconds=started - began,
        start_cpu_seconds=cpu,
        step_seconds=[after - before for before, after in pairwise(ends)],
        losses=losses,
    )


if __name__ == "__main__":
    main()
