"""Compare simulated collective times with published nccl-tests results.

Prints a table and writes ``nccl_tests.csv`` and ``nccl_tests.png`` to ``data/``. Exits with status 1 if a target is
missed.
"""

from __future__ import annotations

import argparse
import csv
import statistics
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from analysis.fidelity.nccl_tests.predict import Prediction, predictions, profile, why_not
from analysis.fidelity.nccl_tests.published import BUS_FACTOR, DATA, read
from simdist._src.base.errors import SimdistError

MIB = 2**20
#: Size threshold, and the target median absolute errors above and below it.
LONG, TARGETS = 64 * MIB, (0.10, 0.25)
#: Size bands of the results table, with their lower bounds.
BANDS = (
    ("64 KiB to 1 MiB", 0),
    ("1 to 16 MiB", MIB),
    ("16 to 64 MiB", 16 * MIB),
    ("64 to 256 MiB", LONG),
    ("256 MiB and more", 256 * MIB),
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.nccl_tests", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="no effect; accepted for make fidelity-measure")
    parser.parse_args(arguments)
    try:
        tables = read()
        found = predictions(tables)
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    write(found, DATA / "nccl_tests.csv")
    from analysis.fidelity.nccl_tests.figure import draw

    draw(found, DATA / "nccl_tests")
    print("\n".join(summary(found)))
    print("\nexcluded from the evaluation:")
    for table in tables:
        if reason := why_not(table):
            print(f"  {table.name}: {reason}")
    long, short = (median(one for one in found if (one.row.size_bytes >= LONG) == large) for large in (True, False))
    print(f"\nmedian |error| from 64 MiB up {long:.1%} (target {TARGETS[0]:.0%}), below {short:.1%} ({TARGETS[1]:.0%})")
    return 1 if long > TARGETS[0] or short > TARGETS[1] else 0


def network(found: Prediction) -> str:
    """Return the interconnect type of a run."""
    facts = found.table.facts
    return "one server" if found.table.servers == 1 else str(facts.get("network", "network not said"))


def median(found: Iterable[Prediction]) -> float:
    """Return the median absolute error."""
    return statistics.median(abs(one.error) for one in found)


def summary(found: Sequence[Prediction]) -> list[str]:
    """Return a Markdown table of the errors by size, operation, network and machine."""
    lines = [
        "| runs | rows | median below 64 MiB | within 25 % | from 64 MiB up | worst there |",
        "| --- | --: | --: | --: | --: | --: |",
    ]
    lines.append(_row("**all**", found))
    for name, low in BANDS:
        high = min((other for _, other in BANDS if other > low), default=2**60)
        lines.append(_row(name, [one for one in found if low <= one.row.size_bytes < high]))
    keys: tuple[Callable[[Prediction], str], ...] = (
        lambda one: one.table.operation.replace("_", "-").replace("alltoall", "all-to-all"),
        network,
        lambda one: str(one.table.facts["machine"]),
    )
    for key in keys:
        lines += [_row(name, [one for one in found if key(one) == name]) for name in dict.fromkeys(map(key, found))]
    return lines


def _row(name: str, some: Sequence[Prediction]) -> str:
    short, long = ([one.error for one in some if (one.row.size_bytes >= LONG) == large] for large in (False, True))
    cells = ["", "", "", ""]
    if short:
        cells[:2] = f"{_both(short)}", f"{sum(abs(error) <= TARGETS[1] for error in short) / len(short):.0%}"
    if long:
        cells[2:] = f"{_both(long)}", f"{max(long, key=abs):+.0%}"
    return f"| {name} | {len(some)} | {' | '.join(cells)} |"


def _both(errors: Sequence[float]) -> str:
    """Return the absolute and the signed median error."""
    return f"{statistics.median(map(abs, errors)):.1%} ({statistics.median(errors):+.0%})"


def write(found: Sequence[Prediction], file: Path) -> None:
    """Write all rows with their errors as CSV."""
    with file.open("w", newline="", encoding="ascii") as text:
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(
            ("table", "operation", "servers", "gpus", "network", "collectives", "size_bytes", "measured_us",
             "simulated_us", "simulated_busbw", "error")
        )  # fmt: skip
        for one in found:
            table, size = one.table, one.row.size_bytes
            bus = size * BUS_FACTOR[table.operation](table.servers * table.gpus) / one.seconds
            writer.writerow(
                (table.name, table.operation, table.servers, table.gpus, network(one), profile(table), size,
                 f"{one.measured * 1e6:.1f}", f"{one.seconds * 1e6:.1f}", f"{bus / 1e9:.2f}", f"{one.error:.3f}")
            )  # fmt: skip


if __name__ == "__main__":
    sys.exit(main())
