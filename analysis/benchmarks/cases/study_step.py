"""Compare steps of the ladder and of 4-bit Orth-Dion with those of release 0.7.0, and with a core's matmul rate."""

from __future__ import annotations

from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command
from analysis.benchmarks.sides.releases import COMMITS, MISSING

TREES = {name: COMMITS[name] for name in ("0.7.0", "this tree")}
ROWS = {
    "CPU time of a step of each of the ladder's compressed methods, width 80": Metric("Value", itemgetter("seconds")),
    "Percent of the core's matmul rate in those steps": Metric("Value", itemgetter("matmul_percent"), ""),
    "Operators in a step of the demo's Orth-Dion": Metric("Value", itemgetter("operators"), ""),
    "Scalars read in that step": Metric("Value", itemgetter("scalars"), ""),
}


def case(size: Size) -> Case:
    width = 20 if size.quick else 80
    sides = (
        Side(name, side_command("study_step", commit, width, "{scratch}"), "the stacked engine", threads=1)
        for name, commit in TREES.items()
    )
    return Case(
        name="study_step",
        says="Steps of the ladder and of 4-bit Orth-Dion on one core, against release 0.7.0",
        sides=tuple(sides),
        questions=tuple(Question(title, "this tree", "0.7.0", (metric,)) for title, metric in ROWS.items()),
        rounds=size.rounds,
        agree=(tuple(TREES),),
        missing=MISSING,
    )
