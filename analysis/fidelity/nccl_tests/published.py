"""Read published nccl-tests results, cross-checking their columns to catch transcription errors."""

from __future__ import annotations

import csv
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from typing import Any

from simdist._src.base.files.yaml_io import parse_yaml
from simdist.errors import InputError

DATA = Path(__file__).parent / "data"

#: bus bandwidth / algorithm bandwidth among n GPUs, as nccl-tests defines it (doc/PERFORMANCE.md)
BUS_FACTOR: dict[str, Callable[[int], float]] = {
    "all_reduce": lambda n: 2 * (n - 1) / n,
    "all_gather": lambda n: (n - 1) / n,
    "reduce_scatter": lambda n: (n - 1) / n,
    "alltoall": lambda n: (n - 1) / n,
}

#: Keys allowed in tables.yaml for a machine, and for a table (which may override its machine).
MACHINE_KEYS = {"machine", "gpu", "nvlink", "cards", "card_gbit_s", "network", "rail_optimised", "likely", "facts"}
MACHINE_KEYS |= {"cpu", "latency_us", "latency_from", "launch_us"}
TABLE_KEYS = {"table", "operation", "servers", "sharp", "settings", "problem"}
SHARED_KEYS = {"gpus", "source", "date", "nccl", "missing", "algorithm", "protocol", "nvls", "forced"}


@dataclass(frozen=True)
class Printed:
    """The out-of-place or in-place half of an nccl-tests output line.

    Attributes:
        seconds: time per operation, or ``None`` if only the bandwidth was published.
        algorithm_bytes_s: size / time, in bytes/s.
        bus_bytes_s: algorithm bandwidth times :data:`BUS_FACTOR`, in bytes/s.
    """

    seconds: float | None
    algorithm_bytes_s: float | None
    bus_bytes_s: float


@dataclass(frozen=True)
class Row:
    """One line of nccl-tests output.

    Attributes:
        size_bytes: the full buffer: an all-gather's output, a reduce-scatter's input, or one GPU's all-to-all input
            including its own chunk.
        out_of_place, in_place: the results, or ``None`` if not published.
    """

    size_bytes: int
    out_of_place: Printed
    in_place: Printed | None


@dataclass(frozen=True)
class Table:
    """One run of nccl-tests.

    Attributes:
        name: identifier in rows.csv.
        operation: a key of :data:`BUS_FACTOR`.
        servers: number of servers used.
        gpus: GPUs used per server.
        server_gpus: GPUs installed per server.
        facts: the other tables.yaml entries for the run and its machine.
        rows: results in ascending order of size.
    """

    name: str
    operation: str
    servers: int
    gpus: int
    server_gpus: int
    facts: Mapping[str, Any]
    rows: tuple[Row, ...]

    @property
    def is_judge(self) -> bool:
        """Whether the run is a valid reference, with no known configuration problem."""
        return "problem" not in self.facts


def read(folder: Path = DATA) -> list[Table]:
    """Read ``tables.yaml`` and ``rows.csv`` of a folder.

    Raises:
        InputError: a key or an operation is unknown, a table has no rows or rows have no table, sizes do not rise, or
            time, algorithm and bus bandwidth do not agree within their printed digits.
    """
    lines: dict[str, list[dict[str, str]]] = {}
    with (folder / "rows.csv").open(newline="") as file:
        for line in csv.DictReader(file):
            lines.setdefault(line["table"], []).append(line)
    tables = []
    for machine in parse_yaml((folder / "tables.yaml").read_text(), "tables.yaml"):
        _refuse_unknown(machine, MACHINE_KEYS | SHARED_KEYS | {"tables"}, f"machine {machine.get('machine')!r}")
        common = {key: value for key, value in machine.items() if key not in ("tables", "gpus")}
        for entry in machine["tables"]:
            name = entry["table"]
            _refuse_unknown(entry, TABLE_KEYS | SHARED_KEYS, f"table {name!r}")
            if entry["operation"] not in BUS_FACTOR:
                raise InputError(
                    f"{name}: got operation {entry['operation']!r}; expected one of {', '.join(BUS_FACTOR)}"
                )
            if not 1 <= entry["gpus"] <= machine["gpus"]:
                raise InputError(f"{name}: got {entry['gpus']} GPUs per server; expected 1 to {machine['gpus']}")
            if name not in lines:
                raise InputError(f"{name}: no rows in rows.csv (or the table appears twice in tables.yaml)")
            facts = common | {
                key: value for key, value in entry.items() if key not in ("table", "operation", "servers", "gpus")
            }
            factor = BUS_FACTOR[entry["operation"]](entry["servers"] * entry["gpus"])
            rows = tuple(_row(line, factor) for line in lines.pop(name))
            if any(after.size_bytes <= before.size_bytes for before, after in pairwise(rows)):
                raise InputError(f"{name}: got sizes {[row.size_bytes for row in rows]}; expected increasing sizes")
            tables.append(
                Table(name, entry["operation"], entry["servers"], entry["gpus"], machine["gpus"], facts, rows)
            )
    if lines:
        raise InputError(f"rows.csv: got rows of {', '.join(lines)}; expected only tables that tables.yaml names")
    return tables


def _refuse_unknown(entry: Mapping[str, Any], known: set[str], where: str) -> None:
    if unknown := set(entry) - known:
        raise InputError(f"{where}: got {', '.join(sorted(unknown))}; expected only {', '.join(sorted(known))}")


def _row(line: Mapping[str, str], factor: float) -> Row:
    size = int(line["size_bytes"])
    where = f"{line['table']}, {size} bytes"
    out_of_place, in_place = (
        _printed(
            [line[f"{place}_{column}"] for column in ("time_us", "algbw", "busbw")], size, factor, f"{where}, {place}"
        )
        for place in ("out", "in")
    )
    if out_of_place is None:
        raise InputError(
            f"{where}: the out-of-place bus bandwidth is missing; use that column if the source does not specify"
        )
    return Row(size, out_of_place, in_place)


def _printed(texts: list[str], size: int, factor: float, where: str) -> Printed | None:
    """Parse half an output line and check that its columns agree within rounding."""
    time, algorithm, bus = texts
    if not bus:
        return None
    if not time:
        return Printed(None, None, float(bus) * 1e9)
    (least_us, most_us), (least_algorithm, most_algorithm), (least_bus, most_bus) = map(_range, texts)
    if not (size / most_us / 1e3 <= most_algorithm and size / least_us / 1e3 >= least_algorithm):
        raise InputError(f"{where}: got {time} us and {algorithm} GB/s; expected {size / float(time) / 1e3:.2f} GB/s")
    if not (least_algorithm * factor <= most_bus and most_algorithm * factor >= least_bus):
        expected = float(algorithm) * factor
        raise InputError(
            f"{where}: got a bus bandwidth of {bus} GB/s; expected {expected:.2f}, {factor:.4f} times {algorithm}"
        )
    return Printed(float(time) * 1e-6, float(algorithm) * 1e9, float(bus) * 1e9)


def _range(text: str) -> tuple[float, float]:
    """Return the range of values that round to the printed number."""
    number = Decimal(text)
    half = Decimal(5).scaleb(int(number.as_tuple().exponent) - 1)
    return float(number - half), float(number + half)
