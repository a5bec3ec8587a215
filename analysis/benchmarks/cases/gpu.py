"""Compare whole training steps on one GPU with a compiled plain loop."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter

import torch

from analysis.benchmarks.case import Case, Metric, Question, Side, Size, side_command
from analysis.benchmarks.gpu_rows import ROWS, Row

METRICS = (
    Metric("Step", itemgetter("mean_step_seconds")),
    Metric("Peak memory", itemgetter("peak_bytes"), "B"),
    Metric("Without the replicas' state", lambda sample: sample["peak_bytes"] - sample["replica_bytes"], "B"),
)


def no_gpu() -> str | None:
    """Return why no GPU is available, or None if one is."""
    return None if torch.cuda.is_available() else "needs a GPU"


def resize_rows(model: str) -> list[Row]:
    """Return the methods and meshes of the benchmark with one model, and with at most two actors."""
    return list(dict.fromkeys(row._replace(model=model) for row in ROWS if row.actors <= 2))


def build_case(name: str, says: str, rows: Sequence[Row], device: str, rounds: int) -> Case:
    """Return a case in which each plain loop is followed by the rows that it is the peer of."""
    sides: list[Side] = []
    agree = []
    for peer in dict.fromkeys(row.peer for row in rows):
        group = [Side(f"plain: {peer.title}", side_command("gpu_step", "plain", device, *peer), "the plain loop")]
        group += [
            Side(row.title, side_command("gpu_step", "simdist", device, *row), "simdist.run, stacked")
            for row in rows
            if row.peer == peer
        ]
        sides += group
        agree.append(tuple(side.name for side in group))
    return Case(
        name=name,
        says=says,
        sides=tuple(sides),
        questions=tuple(Question(row.title, row.title, f"plain: {row.peer.title}", METRICS) for row in rows),
        rounds=rounds,
        agree=tuple(agree),
        tolerance=2e-2 if device == "cuda" else 2e-3,
        missing=no_gpu() if device == "cuda" else None,
    )


def case(size: Size) -> Case:
    says = "Decoders of 17M to 324M parameters in bfloat16 on one GPU, against a compiled plain loop"
    return build_case("gpu", says, resize_rows("tiny") if size.quick else ROWS, "cuda", rounds=1)
