"""Compare the whole demo with that of release 0.7.0."""

from __future__ import annotations

from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command
from analysis.benchmarks.sides.releases import MISSING, TREES

METRICS = (
    Metric("Whole command", itemgetter("seconds")),
    Metric("Training", itemgetter("training_seconds")),
    Metric("Retiming and report", itemgetter("report_seconds")),
    Metric("CPU time of `report` alone", itemgetter("report_cpu_seconds")),
)
TINY = ("--engine=stacked", "--set=steps=20", "--set=workload.width=16", "--set=workload.depth=1")


def case(size: Size) -> Case:
    options = TINY if size.quick else ()
    sides = (
        Side(name, side_command("demo", commit, "{scratch}", *options), "simdist demo", threads=1)
        for name, commit in TREES.items()
    )
    return Case(
        name="demo",
        says="The demo on two cores, against release 0.7.0",
        sides=tuple(sides),
        questions=(Question("`simdist demo`", "this tree", "0.7.0", METRICS),),
        rounds=size.rounds,
        missing=MISSING,
        limit_seconds=1200,
    )
