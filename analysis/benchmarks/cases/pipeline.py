"""Compare a pipeline's step time and memory with a plain loop over the same micro-batches."""

from __future__ import annotations

from dataclasses import replace

from analysis.benchmarks.case import (
    MEMORY,
    STEP,
    WARM_UP,
    Case,
    Question,
    Size,
)
from analysis.benchmarks.decoder_sides import emulated, plain

PLAIN, STAGED = "plain loop", "pipeline"


def case(size: Size) -> Case:
    stages, micro_batches, steps = (2, 2, WARM_UP + 1) if size.quick else (8, 16, WARM_UP + 3)
    size = replace(size, depth=stages)
    settings = {"mesh.stages": stages, "accumulate": micro_batches, "schedule.name": "pipeline"}
    return Case(
        name="pipeline",
        says=f"one block per stage, {micro_batches} micro-batches of {size.batch} sequences, against a plain loop",
        sides=(
            plain(size, PLAIN, micro_batches, size.batch, steps, micro=size.batch),
            emulated(size, STAGED, "inline", 1, size.batch, steps, settings, untimed=2),
        ),
        questions=(Question(f"1F1B pipeline, {stages} stages, `inline`", STAGED, PLAIN, (STEP, MEMORY)),),
        rounds=size.rounds,
        agree=((PLAIN, STAGED),),
    )
