"""Compare a gossip step on many replicas with the same number of plain local steps."""

from __future__ import annotations

import statistics

from analysis.benchmarks.case import WARM_UP, Case, Question, Round, Side, Size, side_command, step_seconds
from analysis.benchmarks.decoder_sides import emulated, model


def compare_steps(found: Round) -> float:
    """Return the ratio of simdist's median step time to that of the plain loop.

    An event-driven run records a step once the next one is computed, so its last time includes validation.
    """
    return float(statistics.median(found["stacked"]["step_seconds"][WARM_UP:-1]) / step_seconds(found["plain"]))


def case(size: Size) -> Case:
    replicas, steps = (size.few, WARM_UP + 1) if size.quick else (size.many[0], WARM_UP + 3)
    shape = ("--model", model(size), "--workers", replicas, "--batch", 1)
    # With a round that is longer than the run, the DiLoCo baseline takes local steps only.
    command = side_command("plain_diloco", *shape, "--steps", steps, "--every", steps + 1)
    gossip = {"mesh.replicas": replicas, "mesh.shards": 1, "schedule.name": "gossip"}
    return Case(
        name="gossip",
        says="ring gossip with AdamW after every step, one sequence per replica",
        sides=(
            Side("plain", command, f"one process, {size.threads} threads, {replicas} replicas in turn, no mixing"),
            emulated(size, "stacked", "stacked", replicas, 1, steps + 1, gossip),
        ),
        questions=(Question(f"{replicas} gossip replicas, stacked: over plain steps", compare_steps, "x", 1.5),),
        rounds=1 if size.quick else 3,
    )
