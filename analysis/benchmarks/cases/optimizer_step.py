"""Compare the step of ``simdist.optim`` with those of microsoft/dion and AdamW, on two gloo ranks."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command, step_seconds

SIDES = {
    "dion": ("microsoft/dion", "its Dion at rank d/8, without torch.compile"),
    "adamw": ("AdamW", "torch.optim.AdamW with foreach, on gradients that are all-reduced in place"),
    "simdist": ("`OrthDion`", "simdist.optim.OrthDion at rank d/8"),
    "buckets": ("`OrthDion` with `buckets`", "the same with four buckets"),
}
METRICS = (Metric("CPU time per step", step_seconds), Metric("Added memory", itemgetter("added_bytes"), "B"))


def case(size: Size) -> Case:
    width, depth = (16, 1) if size.quick else (384, 12)
    missing = None if find_spec("dion") else "needs the package of github.com/microsoft/dion"
    sides = [
        Side(name, side_command("optimizer_step", key, width, depth, "{scratch}"), says, threads=1)
        for key, (name, says) in SIDES.items()
    ]
    return Case(
        name="optimizer_step",
        says=f"Optimizer steps on {depth} Llama blocks of width {width}, against microsoft/dion",
        sides=tuple(sides),
        questions=tuple(Question(side.name, side.name, sides[0].name, METRICS) for side in sides[1:]),
        rounds=size.rounds,
        missing=missing if sys.platform == "linux" else "needs Linux, to read the peak memory",
    )
