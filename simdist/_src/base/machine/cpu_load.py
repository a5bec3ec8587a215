"""Detection of CPU load from other processes, which stalls torch threads that synchronize after each operation."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

#: Linux only. The fourth field is "runnable threads/total threads".
LOADAVG_PATH = Path("/proc/loadavg")
NUM_SAMPLES = 5


def count_other_runnable_threads() -> int:
    """Return the minimum number of other runnable threads over a few samples, or 0 if it is unavailable."""
    samples = []
    for _ in range(NUM_SAMPLES):
        try:
            samples.append(int(LOADAVG_PATH.read_text().split()[3].partition("/")[0]) - 1)
        except OSError:
            return 0
        time.sleep(0.01)
    return min(samples)


def warn_if_cpu_busy(threads: int) -> None:
    """Warn on stderr if torch defaulted to several threads while other processes keep half of the cores busy."""
    cores = os.cpu_count() or 1
    others = count_other_runnable_threads() if threads > 1 else 0
    if others >= cores / 2:
        print(
            f"simdist: warning: engine.threads: torch uses {threads} threads, but other processes keep "
            f"{min(others, cores)} of {cores} cores busy, so the threads wait for each other; --set engine.threads=1 "
            "can be several times faster",
            file=sys.stderr,
        )
