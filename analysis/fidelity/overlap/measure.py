"""Measure steps of ``simdist.optim`` on throttled links, and their compute profiles, into ``data/``.

Needs root, iproute2 and about five minutes (see :mod:`analysis.fidelity.real_links.links`).
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pandas as pd

from analysis.fidelity.overlap.cases import HOSTS, LINKS, PROFILED_LINK, Link
from analysis.fidelity.real_links.links import Hosts
from simdist.files.yaml_io import dump_yaml

HERE = Path(__file__).parent
STEPS_FILE = HERE / "data" / "steps.csv"
LAUNCHES = 2


def get_profile_file(method: str, buckets: int) -> Path:
    """Return the path of the compute profile of a method and schedule."""
    return HERE / "data" / f"profile_{method}_{buckets}.yaml"


def measure() -> None:
    """Take all measurements, unless they exist."""
    if STEPS_FILE.exists():
        return
    STEPS_FILE.parent.mkdir(exist_ok=True)
    for hosts in _launch(PROFILED_LINK):
        seconds = {
            part: round(statistics.mean(one["profile"][part] for one in hosts), 6) for part in hosts[0]["profile"]
        }
        get_profile_file(hosts[0]["method"], hosts[0]["buckets"]).write_text(dump_yaml(seconds), "utf-8")
    rows = []
    for link in LINKS * LAUNCHES:
        for hosts in _launch(link):
            ends = [max(times) for times in zip(*(one["ends"] for one in hosts), strict=True)]
            rows.append(
                {
                    "method": hosts[0]["method"],
                    "buckets": hosts[0]["buckets"],
                    **link._asdict(),
                    "seconds": statistics.median(end - start for start, end in pairwise(ends)),
                    "tx_bytes": statistics.mean(one["tx_bytes"] for one in hosts),
                }
            )
            print(rows[-1], flush=True)
    pd.DataFrame(rows).to_csv(STEPS_FILE, index=False, float_format="%.9g")


def _launch(link: Link) -> Iterator[tuple[dict[str, Any], ...]]:
    """Return all hosts' results for each method and schedule. Connections do not return to slow start."""
    # Under real-time scheduling, a bucket's thread could not preempt the backward pass.
    with Hosts(HOSTS, link.rate, delay=link.delay, cold=False, priority=None) as hosts:
        return zip(*hosts.launch(HERE / "worker.py"), strict=True)
