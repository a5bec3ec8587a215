"""The JSON report that each side prints as its last line."""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any


def since_start() -> float:
    """Return the seconds since the benchmark launched this process, or 0 if it runs standalone."""
    # Same name as analysis.benchmarks.measuring.STARTED, repeated to avoid importing that module.
    started = os.environ.get("BENCHMARK_STARTED")
    return 0.0 if started is None else time.monotonic() - float(started)


def peak_rss_bytes() -> int:
    """Return this process's peak resident set size."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def list_descendants(pid: int) -> list[int]:
    """Return the processes below ``pid``. Needs Linux."""
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            parent = int(stat.read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(stat.parent.name))
    found, pending = [], list(children.get(pid, ()))
    while pending:
        found.append(child := pending.pop())
        pending += children.get(child, ())
    return found


def sum_descendant_pss(pid: int) -> int:
    """Return the summed proportional set size of a process's descendants, in bytes. Needs Linux.

    A page that several processes share is divided among them, so the sum counts it once.
    """
    total = 0
    for child in list_descendants(pid):
        with suppress(ProcessLookupError, FileNotFoundError):
            lines = Path(f"/proc/{child}/smaps_rollup").read_text(encoding="utf-8").splitlines()
            total += sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total


def report(**values: Any) -> None:
    """Print the side's metrics for :class:`analysis.benchmarks.measuring.Sampler`."""
    print(json.dumps(values))
