"""Whether this machine computes for others now: threads that meet after each operation then wait for each other."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

#: Linux: the fourth word is how many threads run or wait for a core now, and how many there are
LOAD = Path("/proc/loadavg")
LOOKS = 5


def others_computing() -> int:
    """Return how many threads beside this one have wanted a core in each of a few looks; 0 where nobody tells."""
    seen = []
    for _ in range(LOOKS):
        try:
            seen.append(int(LOAD.read_text().split()[3].partition("/")[0]) - 1)
        except OSError:
            return 0
        time.sleep(0.01)
    return min(seen)


def warn_if_shared(threads: int) -> None:
    """Say on stderr when others keep half of the cores busy, and torch has chosen more than one thread by itself."""
    cores = os.cpu_count() or 1
    others = others_computing() if threads > 1 else 0
    if others >= cores / 2:
        print(
            f"simdist: warning: engine.threads: torch takes {threads}, and other processes keep {min(others, cores)} "
            f"of {cores} cores busy: threads wait for each other; --set engine.threads=1 can be several times faster",
            file=sys.stderr,
        )
