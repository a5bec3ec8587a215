"""Compares gloo's collectives with owners with their simulation: ``python -m analysis.fidelity.owners [--measure]``."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from analysis.fidelity.real_links.links import FRAME_BYTES, Hosts
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector

HERE = Path(__file__).parent
MEASURED = HERE / "measured.csv"


class Setup(NamedTuple):
    """A test bed, with the one-way delay between its hosts, and the bytes of each owner's chunk."""

    series: str
    hosts: int
    mbit: int
    delay_ms: int
    chunk_bytes: int


SETUPS = [
    Setup("development", 4, 10, 0, 96_000),
    Setup("development", 2, 100, 0, 12_000_000),
    Setup("held out", 3, 8, 15, 80_000),
    Setup("held out", 5, 6, 0, 48_000),
]


def measure() -> None:
    """Add the missing setups to the file of measurements."""
    rows = pd.read_csv(MEASURED).to_dict("records") if MEASURED.exists() else []
    known = {tuple(row[key] for key in Setup._fields) for row in rows}
    for setup in (one for one in SETUPS if one not in known):
        with Hosts(setup.hosts, setup.mbit * 1e6, delay=setup.delay_ms / 1e3, cold=False, priority=None) as hosts:
            rows += [
                {**setup._asdict(), **row} for row in hosts.launch(HERE / "on_host.py", [str(setup.chunk_bytes)])[0]
            ]
        pd.DataFrame(rows).to_csv(MEASURED, index=False, float_format="%.4g")


def predict(row: Any) -> tuple[float, int]:
    """Return the simulated seconds of a measured case, and the payload bytes that all hosts send."""
    star = Star(bandwidth=row.mbit * 1e6, latency=row.delay_ms / 2e3, mtu=1500, frame_bytes=FRAME_BYTES)
    selector = AlgorithmSelector(star.network(row.hosts), (1, row.hosts), collectives_named("gloo"))
    size = row.owners * row.chunk_bytes
    [plan] = selector.select_plans("shards", row.op, size, row.owners - 1)
    seconds = selector.uncontended_seconds(tuple(range(row.hosts)), row.op, size, row.owners - 1, plan)
    return seconds, plan.total_sent(row.op, size, row.hosts, row.owners - 1)


def compare() -> pd.DataFrame:
    """Return the measurements with the relative errors of their simulated times, and frame bytes per payload byte."""
    table = pd.read_csv(MEASURED)
    rows = list(table.itertuples())
    return table.assign(
        error=[predict(row)[0] for row in rows] / table.seconds - 1,
        framing=table.frame_bytes / [predict(row)[1] for row in rows],
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--measure", action="store_true", help="first measure the missing setups")
    if parser.parse_args().measure:
        measure()
    compared = compare()
    print(compared.round(3).to_string(index=False))
    errors = compared.set_index(["series", "op"])["error"].abs()
    print(errors.groupby(level=["series", "op"]).agg(["median", "max"]).round(3))
