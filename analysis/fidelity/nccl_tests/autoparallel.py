"""The collective cost model of Meta's autoparallel, as an independent reference for servers with eight H100s.

Reimplemented from github.com/meta-pytorch/autoparallel at a54c252 (autoparallel/cost_models/nccl_cost_model.py). Its
constants come from NCCL 2.27.5's tuning logs on servers with eight 400 Gbit/s NICs, corrected by nccl-tests runs. Ring
all-reduce is omitted because it changes the result by at most 2%.

``python -m analysis.fidelity.nccl_tests.autoparallel`` compares both models with each other and with published runs.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence

import numpy as np

from analysis.fidelity.nccl_tests.predict import NVLINK, OPERATIONS, PCIE, machine, predicted, why_not
from analysis.fidelity.nccl_tests.published import Table, read
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist.network import RailOptimised

SERVERS = (1, 2, 4, 8, 16, 32)
SIZES = tuple(2**power for power in range(16, 33))
LONG = 64 * 2**20

#: Single server: latency (us) and algorithm bandwidth (GB/s).
_ONE: dict[str, tuple[float, float]] = {
    "all_gather": (30, 394),
    "reduce_scatter": (30, 394),
    "all_reduce": (31, 267),
    "all_to_all": (50, 380),
}
#: Ring and tree constants per protocol (LL, LL128, Simple): base, intra-server and inter-server latency (us), then GB/s
#: for two servers and for four or more. Rings use bus bandwidth and trees algorithm bandwidth.
_RING = ((6.6, 1.0, 2.7, 39.0, 20.4), (14.0, 1.9, 4.0, 293.6, 293.6), (8.4, 3.4, 14.0, 384.0, 384.0))
_TREE = ((6.8, 0.6, 5.0, 16.6, 8.7), (14.0, 1.25, 8.5, 124.8, 98.6), (8.4, 4.0, 14.0, 140.8, 122.4))
#: NCCL's tree bandwidth correction factors for 64, 128, ... bytes, per protocol.
_TREE_REACHED = (
    (1, 1, 1, 1, 0.9, 0.8, 0.7, 0.7, 0.7, 0.7, 0.6, 0.5, 0.4, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1),
    (1, 1, 1, 1, 1, 0.9, 0.8, 0.8, 0.8, 0.7, 0.6, 0.6, 0.6, 0.6, 0.6, 0.6, 0.8, 0.9, 0.9, 0.9, 0.9, 1),
    (*[0.9] * 7, 0.8, 0.7, 0.6, 0.6, 0.5, 0.5, 0.5, 0.5, 0.6, 0.7, 0.8, 0.7, 0.7, 0.8, 0.9, 0.9, 0.9, 1),
)
#: Measured correction factors of the other algorithms for 64, 128, ... bytes per GPU.
_RING_REACHED = (0.01, 0.02, 0.03, 0.06, 0.1, 0.16, 0.25, 0.36, *[0.68] * 10, 0.79, 0.87)
_SWITCH_REACHED = (*[1] * 8, 0.1, 0.1, 0.15, 0.28, 0.41, 0.55, 0.72, 0.88, 1)
_SENDS_REACHED = (*[1] * 8, 0.28, 0.28, 0.35, 0.43, 0.62, 0.71, 0.82, 0.89, 0.92, 0.95, 1)
#: microseconds of an empty all-to-all
_SENDS = {2: 37, 4: 42, 8: 60, 16: 98, 32: 290}


def seconds(op: str, size: int, servers: int) -> float:
    """Return autoparallel's time of a collective of ``size`` bytes, counted as nccl-tests does, on up to 32 servers."""
    if not 1 <= servers <= max(SERVERS):
        raise ValueError(f"got {servers} servers; expected 1 to {max(SERVERS)}, for which autoparallel has constants")
    if servers == 1:
        latency, rate = _ONE[op]
        return latency * 1e-6 + size / (rate * 1e9)
    gpus, depth = 8 * servers, int(math.log2(servers))
    doublings = math.log2(max(size // gpus // 64, 1))
    if op == "all_to_all":
        lost = (1 - _SENDS_REACHED[min(int(doublings), len(_SENDS_REACHED) - 1)]) / depth
        rate = 50 * (1 - 0.44 / servers) * (1 - lost)
        latency = float(np.interp(servers, list(_SENDS), list(_SENDS.values())))
        return latency * 1e-6 + size * (1 - 1 / servers) / (rate * 1e9)
    ways: list[tuple[float, float]] = []  # latency (us), algorithm bandwidth (GB/s)
    if op == "all_reduce":
        ways.append((25 + 28 * depth, (266.7 if servers == 2 else 160.0) * _between(_SWITCH_REACHED, doublings)))
        for (begin, within, across, *rates), table in zip(_TREE, _TREE_REACHED, strict=True):
            reached = table[min(int(math.log2(size // 64)), len(table) - 1)]
            ways.append((begin + 2 * (7 * within + depth * across), rates[servers > 2] * reached))
    else:
        reached = gpus / (gpus - 1) * _between(_RING_REACHED, doublings)
        for begin, within, across, *rates in _RING:
            ways.append((begin + 7 * servers * within + (servers - 1) * across, rates[servers > 2] * reached))
    return min(latency * 1e-6 + size / (rate * 1e9) for latency, rate in ways)


def _between(table: Sequence[float], place: float) -> float:
    return float(np.interp(place, range(len(table)), table))


def differences(op: str, servers: int) -> Iterator[tuple[int, float]]:
    """Yield each size with simdist's relative difference from autoparallel (1 means twice the time)."""
    topology = RailOptimised(bandwidth=PCIE["H100"] * 8e9, latency=1e-6, server_bandwidth=NVLINK["H100"] * 8e9)
    group = tuple(range(8 * servers))
    planner = AlgorithmSelector(topology.network(len(group)), (1, len(group)), collectives_named("nccl"))
    for size in SIZES:
        (plan,) = planner.select_plans("workers", op, size)
        yield size, planner.uncontended_seconds(group, op, size, 0, plan) / seconds(op, size, servers) - 1


def comparable(table: Table) -> bool:
    """Return whether a published run uses hardware that autoparallel models, with no forced algorithm."""
    free = not {"algorithm", "protocol", "nvls", "latency_us"} & set(table.facts)
    known = table.gpus == table.server_gpus == 8 and table.facts["gpu"].split()[0] in ("H100", "H200")
    return free and known and why_not(table) is None and machine(table).bandwidth == PCIE["H100"] * 8e9


def main() -> None:
    """Print both comparisons as one Markdown table."""
    errors: dict[tuple[str, bool], list[tuple[int, float, float]]] = {}
    for table in filter(comparable, read()):
        op = OPERATIONS.get(table.operation, table.operation)
        for one in predicted(table):
            theirs = seconds(op, one.row.size_bytes, table.servers) / one.measured - 1
            errors.setdefault((op, table.servers > 1), []).append((one.row.size_bytes, abs(one.error), abs(theirs)))
    print(
        "| operation | servers | difference below 64 MiB | from there up | rows | errors below 64 MiB | from there up |"
    )
    print("| --- | --- | --: | --: | --: | --: | --: |")
    for op in _ONE:
        for several in (False, True):
            off = [one for servers in SERVERS if (servers > 1) == several for one in differences(op, servers)]
            rows = errors[op, several]
            cells, judged = [], []
            for long in (False, True):
                part = [difference for size, difference in off if (size >= LONG) == long]
                cells.append(f"{statistics.median(part):+.0%}, {max(part, key=abs):+.0%}")
                both = [own for size, *own in rows if (size >= LONG) == long]
                judged.append(", ".join(f"{statistics.median(column):.0%}" for column in zip(*both, strict=True)))
            servers = f"2 to {max(SERVERS)}" if several else "1"
            print(f"| {op.replace('_', '-')} | {servers} | {' | '.join([*cells, str(len(rows)), *judged])} |")


if __name__ == "__main__":
    main()
