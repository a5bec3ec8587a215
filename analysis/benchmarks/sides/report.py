"""The JSON report that each side prints as its last line."""

from __future__ import annotations

import json
import os
import resource
import sys
import time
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


def report(**values: Any) -> None:
    """Print the side's metrics for :class:`analysis.benchmarks.measuring.Sampler`."""
    print(json.dumps(values))
