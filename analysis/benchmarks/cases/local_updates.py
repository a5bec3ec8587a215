"""Compare DiLoCo and gossip on many replicas with a plain loop that takes the same local steps."""

from __future__ import annotations

import statistics

from analysis.benchmarks.case import (
    MEMORY,
    STEP,
    WARM_UP,
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
)
from analysis.benchmarks.decoder_sides import emulated, model

#: Unlike the median, the mean includes the step that synchronizes.
MEAN_STEP = Metric(STEP.name, lambda sample: statistics.fmean(sample["step_seconds"][WARM_UP:]))


def case(size: Size) -> Case:
    many, few, ring, every = 4 * size.few, size.few, size.many[0], 2 if size.quick else 6

    def loop(name: str, replicas: int, batch: int, steps: int, period: int) -> Side:
        shape = ("--model", model(size), "--workers", replicas, "--batch", batch)
        command = side_command("plain_diloco", *shape, "--steps", steps, "--every", period)
        return Side(f"plain {name}", command, f"one process, {size.threads} threads, {replicas} replicas in turn")

    def diloco(replicas: int, engine: str, changes: dict[str, object], threads: int) -> tuple[Side, Side]:
        name, work = f"DiLoCo, {replicas} replicas", (replicas, size.batch, WARM_UP + every)
        settings = {"mesh.replicas": replicas, "mesh.shards": 1, "schedule.name": "diloco", "schedule.every": every}
        ours = emulated(size, f"{name}, `{engine}`", engine, *work, settings | changes, threads)
        return loop(name, *work, every), ours

    gossip, steps = {"mesh.replicas": ring, "mesh.shards": 1, "schedule.name": "gossip"}, WARM_UP + 2
    synchronized = (
        diloco(many, "stacked", {}, size.threads),
        diloco(few, "ray", {"engine.actors": 2, "engine.block": "stacked"}, 1),
    )
    pairs = (
        *synchronized,
        (
            # With a period longer than the run, the loop takes local steps only.
            loop("local steps", ring, 1, steps, steps + 1),
            emulated(size, f"Ring gossip, {ring} replicas, `stacked`", "stacked", ring, 1, steps, gossip, untimed=2),
        ),
    )
    return Case(
        name="local_updates",
        says=f"DiLoCo every {every} steps and gossip after each, against a plain loop over the replicas",
        sides=tuple(side for pair in pairs for side in pair),
        questions=tuple(Question(ours.name, ours.name, base.name, (MEAN_STEP, MEMORY)) for base, ours in pairs),
        rounds=1,
        agree=tuple((base.name, ours.name) for base, ours in synchronized),
    )
