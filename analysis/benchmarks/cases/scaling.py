"""Compare 4 to 1,024 workers with a plain loop over the same batch, in step time and memory."""

from __future__ import annotations

from dataclasses import replace

from analysis.benchmarks.case import (
    MEMORY,
    STEP,
    WARM_UP,
    Case,
    Question,
    Side,
    Size,
)
from analysis.benchmarks.decoder_sides import emulated, orth_dion, plain, torch_peers
from analysis.benchmarks.state_bytes import orth_dion_state, top_k_state

#: These steps take ten seconds or more, so only one or two are timed.
STEPS, SLOW_STEPS = WARM_UP + 2, WARM_UP + 1


def error_feedback_sides(size: Size) -> dict[Side, int]:
    """Return the sides whose replicas hold different state, each with the bytes of that state."""
    workers, shards = size.many[-1], 2 if size.quick else 8
    replicas = workers // shards
    mesh = {"mesh.replicas": replicas, "mesh.shards": shards}
    top_k = {"compression.replicas.name": "error_feedback", "compression.replicas.codec": "topk"}
    sides = {}
    for method, changes, state in (
        ("Orth-Dion", orth_dion(size), orth_dion_state(size, replicas, shards)),
        ("top-k with error feedback", top_k, top_k_state(size, replicas)),
    ):
        name = f"HSDP {replicas} x {shards}, `stacked`, {method} ({state / 1e9:.2f} GB of state)"
        sides[emulated(size, name, "stacked", workers, 1, SLOW_STEPS, {**mesh, **changes})] = state
    return sides


def case(size: Size) -> Case:
    fewest, (many, most) = size.few // 4, size.many
    sides: list[Side] = []
    questions: list[Question] = []
    agree: list[tuple[str, ...]] = []

    def compare(workers: int, batch: int, steps: int, *others: Side) -> str:
        """Add the sides for one worker count, and return the name of their plain loop."""
        base = plain(size, f"{workers:,} workers, plain loop", workers, batch, steps)
        sides.append(base)
        for side in (emulated(size, "simdist stacked", "stacked", workers, batch, steps), *others):
            name = f"{workers:,} workers, {side.name}"
            sides.append(replace(side, name=name))
            questions.append(Question(name, name, base.name, (STEP, MEMORY), (side.name, workers)))
            agree.append((base.name, name))
        return base.name

    compare(fewest, size.batch, size.steps, *torch_peers(size, fewest))
    compare(many, 1, STEPS, emulated(size, "simdist inline", "inline", many, 1, SLOW_STEPS))
    largest = compare(most, 1, STEPS)
    for side in error_feedback_sides(size):
        sides.append(side)
        questions.append(Question(side.name, side.name, largest, (STEP, MEMORY)))
    return Case(
        name="scaling",
        says=f"{fewest} workers with {size.batch} sequences each and up to {most:,} with one, against a plain loop",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=1,
        agree=tuple(agree),
    )
