"""Compare the driver's memory in a run that loses a node with that of the same run in one process."""

from __future__ import annotations

from operator import itemgetter

from analysis.benchmarks.case import MEMORY, Case, Metric, Question, Side, Size, side_command
from analysis.benchmarks.cases.cluster import explain_missing_hosts

CHECKPOINT = Metric("Checkpoint", itemgetter("checkpoint_bytes"), "B", relative=False)


def case(size: Size) -> Case:
    shape = (4, 16) if size.quick else (40, 512)
    sides = (
        Side("inline", side_command("large_state", "inline", *shape), "the same run, uninterrupted", threads=1),
        Side("cluster", side_command("large_state", "cluster", *shape), "the driver of four hosts", threads=1),
    )
    return Case(
        name="driver_memory",
        says="DiLoCo on hosts that share no folder, of which one is lost, against the same run inline",
        sides=sides,
        questions=(
            Question(f"The driver of {shape[0]} replicas on 4 hosts", "cluster", "inline", (MEMORY, CHECKPOINT)),
        ),
        rounds=1,
        agree=(("inline", "cluster"),),
        tolerance=0.0,
        missing=explain_missing_hosts(),
        limit_seconds=1200.0,
    )
