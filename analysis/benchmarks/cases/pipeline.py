"""Compare a pipeline's step time, memory and plan with those of the same work without stages."""

from __future__ import annotations

import statistics
from dataclasses import replace

from analysis.benchmarks.baseline import read_metric
from analysis.benchmarks.case import WARM_UP, Case, Question, Round, Side, Size, step_seconds
from analysis.benchmarks.decoder_sides import emulated, plain

PLAIN, STAGED = "plain loop", "pipeline"
PLANNED_MODEL, PLANNED_STAGES, PLANNED_MICRO_BATCHES = "llama3-70b", 64, 256


def compare_steps(found: Round) -> float:
    """Return the ratio of simdist's median step time to that of the plain loop.

    An event-driven run records a step once the next one is computed, so its last time includes validation.
    """
    return float(statistics.median(found[STAGED]["step_seconds"][WARM_UP:-1]) / step_seconds(found[PLAIN]))


def divide(what: str, side: str, base: str, metric: str, limit: float) -> Question:
    """Return the ratio of one value of two sides' samples."""
    above, below = read_metric(side, metric), read_metric(base, metric)
    return Question(what, lambda found: above(found) / below(found), "x", limit)


def plan(stages: int) -> Side:
    """Return a side that plans the large model with one worker per stage."""
    settings = (f"mesh.stages={stages}", "mesh.shards=1", f"accumulate={PLANNED_MICRO_BATCHES}")
    words = ("plan", PLANNED_MODEL, *(f"--set={setting}" for setting in settings))
    says = "simdist " + " ".join(words)
    return Side(f"plan, P = {stages}", ("-m", "simdist", *words), says, reports=False, threads=1, once=True)


def case(size: Size) -> Case:
    stages, micro_batches, steps = (2, 2, WARM_UP + 1) if size.quick else (8, 16, WARM_UP + 4)
    size = replace(size, depth=stages)
    settings = {"mesh.stages": stages, "accumulate": micro_batches, "schedule.name": "pipeline"}
    sides = [
        plain(size, PLAIN, micro_batches, size.batch, steps, micro=size.batch),
        emulated(size, STAGED, "inline", 1, size.batch, steps + 1, settings),
    ]
    questions = [
        Question(f"{stages} stages: step over plain loop", compare_steps, "x", 1.3),
        divide(f"{stages} stages: peak RSS over plain loop's", STAGED, PLAIN, "peak_rss_bytes", 1.5),
    ]
    if not size.quick:  # The case `plan` is the smoke test of that command.
        unstaged, staged = plan(1), plan(PLANNED_STAGES)
        what = f"{PLANNED_MODEL}, {PLANNED_STAGES} stages, {PLANNED_MICRO_BATCHES} micro-batches: over unstaged plan"
        sides += [unstaged, staged]
        questions.append(replace(divide(what, staged.name, unstaged.name, "wall_seconds", 2.0), note="one sample"))
    return Case(
        name="pipeline",
        says=f"1F1B with AdamW, one block per stage, {micro_batches} micro-batches of {size.batch} sequences",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=min(3, size.rounds),
        agree=((PLAIN, STAGED),),
    )
