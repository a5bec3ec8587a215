"""Compare the CPU time of reading a bandwidth trace with ``pandas.read_csv``."""

from __future__ import annotations

from analysis.benchmarks.case import (
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
)
from analysis.benchmarks.sides.read_trace import DIALECTS


def case(size: Size) -> Case:
    rows = 100 if size.quick else 200_000
    readers = {"pandas": "read_csv, given the dialect", "simdist": "detects the dialect and validates the rows"}

    def compare(dialect: str) -> Question:
        metric = Metric(f"CPU time for {rows:,} rows", lambda sample: sample["seconds"][dialect])
        return Question(dialect, "simdist", "pandas", (metric,))

    return Case(
        name="read_trace",
        says="reading a bandwidth trace, against pandas",
        sides=tuple(
            Side(name, side_command("read_trace", name, rows, "{scratch}"), says, threads=1)
            for name, says in readers.items()
        ),
        questions=tuple(map(compare, DIALECTS)),
        rounds=size.rounds,
        agree=(tuple(readers),),
        tolerance=1e-7,
    )
