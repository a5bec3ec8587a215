"""Measure the held-out error of ``simdist calibrate`` on the published nccl-tests results.

Each table is printed as nccl-tests would, with only every other size, and calibrated. The written file then predicts
the remaining sizes. The two halves swap roles, so every row is held out once. A second check predicts other
collectives and server counts of the same machine. Exits with status 1 if the target is missed.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import simdist
from analysis.fidelity.nccl_tests.predict import OPERATIONS, Prediction, predictions
from analysis.fidelity.nccl_tests.published import BUS_FACTOR, Row, Table, read
from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.runs.scenario import Conditions
from simdist._src.runs.scenario.network_file import read_network_file
from simdist._src.runs.scenario.overrides import override

MIB = 2**20
#: Target for the median absolute error, on all rows and on those below 64 MiB.
TARGET = 0.10


def main() -> int:
    """Print the errors and return the exit status."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    tables = [table for table in read() if len(table.rows) >= 4]
    with tempfile.TemporaryDirectory() as folder:
        held_out = [one for table in tables for one in cross_validate(table, Path(folder))]
        others = predict_other_tables(tables, Path(folder))
    before = {(one.table.name, one.row.size_bytes): one.error for one in predictions(tables)}
    subsets: dict[str, Callable[[Prediction], bool]] = {
        "all": lambda one: True,
        "below 64 MiB": lambda one: one.row.size_bytes < 64 * MIB,
        "below 1 MiB": lambda one: one.row.size_bytes < MIB,
        "1 to 16 MiB": lambda one: MIB <= one.row.size_bytes < 16 * MIB,
        "from 64 MiB": lambda one: one.row.size_bytes >= 64 * MIB,
    }
    for network in dict.fromkeys(map(_name_network, tables)):
        # mypy cannot infer the type of a lambda whose default argument binds the loop variable.
        subsets[network] = lambda one, name=network: _name_network(one.table) == name  # type: ignore[misc]
    print("| Subset | Rows | Median | 90th percentile | Worst | Uncalibrated median (rows) |")
    print("| --- | --: | --: | --: | --: | --: |")
    groups = {name: list(filter(selects, held_out)) for name, selects in subsets.items()}
    groups["other tables"] = others
    groups["other tables, below 64 MiB"] = list(filter(subsets["below 64 MiB"], others))
    for name, some in groups.items():
        errors = sorted((one.error for one in some), key=abs)
        old = [abs(before[key]) for one in some if (key := (one.table.name, one.row.size_bytes)) in before]
        print(
            f"| {name} | {len(some)} | {_median(some):.1%} | {abs(errors[int(0.9 * len(errors))]):.0%} | "
            f"{errors[-1]:+.0%} | {statistics.median(old):.1%} ({len(old)}) |"
        )
    within = sum(_median([one for one in held_out if one.table is table]) <= TARGET for table in tables)
    print(f"\n{within} of {len(tables)} tables have a median error of at most {TARGET:.0%}")
    return int(max(_median(held_out), _median(groups["below 64 MiB"])) > TARGET)


def cross_validate(table: Table, folder: Path) -> list[Prediction]:
    """Predict each half of a table's rows from the other half."""
    found = []
    for half in (0, 1):
        log, out = folder / "nccl.log", folder / "network.yaml"
        log.write_text(format_output(table, table.rows[half::2]), encoding="utf-8")
        simdist.calibrate(log, out=out)
        found += predict(table, table.rows[1 - half :: 2], out)
    return found


def predict_other_tables(tables: Sequence[Table], folder: Path) -> list[Prediction]:
    """Calibrate on each machine's first table with several full servers, and predict its other such tables."""
    machines: dict[str, list[Table]] = {}
    for table in tables:
        forced = {"algorithm", "protocol", "sharp", "problem"} & table.facts.keys()
        if table.servers > 1 and table.gpus == table.server_gpus and not forced:
            machines.setdefault(table.facts["machine"], []).append(table)
    found = []
    for first, *others in (some for some in machines.values() if len(some) > 1):
        log, out = folder / "nccl.log", folder / "network.yaml"
        log.write_text(format_output(first, first.rows), encoding="utf-8")
        simdist.calibrate(log, out=out)
        found += [one for table in others for one in predict(table, table.rows, out)]
    return found


def predict(table: Table, rows: Sequence[Row], file: Path) -> list[Prediction]:
    """Simulate rows with the settings in a file, as ``--network`` applies them."""
    workers, op = table.servers * table.gpus, OPERATIONS.get(table.operation, table.operation)
    network = override(Conditions(), read_network_file(file)).network
    selector = AlgorithmSelector(network.network(workers), (1, workers), collectives_named(network.collectives))
    found = []
    for row in rows:
        (plan,) = selector.select_plans("workers", op, row.size_bytes)
        seconds = selector.uncontended_seconds(tuple(range(workers)), op, row.size_bytes, 0, plan)
        found.append(Prediction(table, row, seconds, _get_seconds(table, row)))
    return found


def format_output(table: Table, rows: Sequence[Row]) -> str:
    """Print rows with the facts that nccl-tests prints: the collective, the hosts and the GPU's name."""
    workers = table.servers * table.gpus
    lines = [f"# Collective test starting: {table.operation}_perf", "# nThread 1 nGpus 1", "# Using devices"]
    lines += [
        f"#  Rank {rank} Pid 1 on host{rank // table.gpus} device {rank % table.gpus} [0x00] {table.facts['gpu']}"
        for rank in range(workers)
    ]
    for row in rows:
        seconds = _get_seconds(table, row)
        rate = row.size_bytes / seconds / 1e9
        bus = rate * BUS_FACTOR[table.operation](workers)
        lines.append(f"{row.size_bytes} {row.size_bytes // 4} float {seconds * 1e6:.2f} {rate:.2f} {bus:.2f} 0")
    return "\n".join([*lines, "# Out of bounds values : 0 OK", ""])


def _get_seconds(table: Table, row: Row) -> float:
    factor = BUS_FACTOR[table.operation](table.servers * table.gpus)
    return row.out_of_place.seconds or row.size_bytes * factor / row.out_of_place.bus_bytes_s


def _name_network(table: Table) -> str:
    return "one server" if table.servers == 1 else str(table.facts.get("network", "unspecified network"))


def _median(found: Sequence[Prediction]) -> float:
    return statistics.median(abs(one.error) for one in found)


if __name__ == "__main__":
    sys.exit(main())
