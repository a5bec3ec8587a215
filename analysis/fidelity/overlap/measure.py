"""Measure steps of ``simdist.optim`` on throttled links, into ``steps.csv``.

Needs root, iproute2 and about five minutes (see :mod:`analysis.fidelity.real_links.links`).
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pandas as pd

from analysis.fidelity.overlap.cases import HOSTS, LINKS, MTU, PROFILED_LINK, Link
from analysis.fidelity.real_links.links import Hosts

HERE = Path(__file__).parent
STEPS_FILE = HERE / "steps.csv"
LAUNCHES = 2


def measure() -> None:
    """Take all measurements, unless they exist."""
    if STEPS_FILE.exists():
        return
    rows = []
    for link in (PROFILED_LINK, *LINKS) * LAUNCHES:
        for hosts in _launch(link):
            ends = [max(times) for times in zip(*(one["ends"] for one in hosts), strict=True)]
            passes = zip(*(one["passes"] for one in hosts), strict=True)
            rows.append(
                {
                    "method": hosts[0]["method"],
                    "buckets": hosts[0]["buckets"],
                    **link._asdict(),
                    "seconds": statistics.median(end - start for start, end in pairwise(ends)),
                    "tx_bytes": statistics.mean(one["tx_bytes"] for one in hosts),
                    "skew": statistics.median(max(times) - min(times) for times in passes),
                    **{part: statistics.mean(one["profile"][part] for one in hosts) for part in hosts[0]["profile"]},
                }
            )
            print(rows[-1], flush=True)
    pd.DataFrame(rows).to_csv(STEPS_FILE, index=False, float_format="%.9g")


def _launch(link: Link) -> Iterator[tuple[dict[str, Any], ...]]:
    """Return all hosts' results for each method and schedule. Connections do not return to slow start."""
    # Under real-time scheduling, a bucket's thread could not preempt the backward pass.
    with Hosts(HOSTS, link.rate, delay=link.delay, mtu=MTU, cold=False, priority=None) as hosts:
        return zip(*hosts.launch(HERE / "worker.py"), strict=True)
