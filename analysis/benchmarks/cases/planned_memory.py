"""Compare a plan's peak memory with that of the same scenario as a real job, on two gloo ranks."""

from __future__ import annotations

import sys
from operator import itemgetter

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command

METHODS = {"orth_dion": "Orth-Dion", "buckets": "Orth-Dion with `dataflow`", "adamw": "AdamW", "muloco": "MuLoCo"}
KINDS = {"job": "transformers' Llama under DDP, with build_optimizer", "plan": "simdist.plan of the same scenario"}
METRICS = (Metric("Planned memory", itemgetter("peak_bytes"), "B"),)


def case(size: Size) -> Case:
    width = 32 if size.quick else 384
    depth = 1 if size.quick else 12
    sides = [
        Side(
            f"{kind} {method}",
            side_command("planned_memory", kind, method, width, depth, "{scratch}"),
            says,
            threads=1,
            once=True,
        )
        for method in METHODS
        for kind, says in KINDS.items()
    ]
    return Case(
        name="planned_memory",
        says=f"The planned peak memory of {depth} Llama blocks of width {width}, against a real job's",
        sides=tuple(sides),
        questions=tuple(Question(title, f"plan {key}", f"job {key}", METRICS) for key, title in METHODS.items()),
        rounds=1,
        missing=None if sys.platform == "linux" else "needs Linux, to read the peak memory",
    )
