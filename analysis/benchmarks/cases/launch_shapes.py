"""Measure ``simdist launch --shapes-only`` on a script that trains Llama 3 8B."""

from __future__ import annotations

import sys

from analysis.benchmarks.case import Case, Question, Side, Size, Unit, side_command

#: The targets in seconds and bytes, by the number of ranks.
LIMITS = {64: (120.0, 4e9), 1024: (240.0, 8e9)}


def case(size: Size) -> Case:
    sides: list[Side] = []
    questions: list[Question] = []
    for ranks, (seconds, memory) in LIMITS.items():
        name, command = f"shapes only, {ranks:,} ranks", side_command("launch_shapes", ranks, "{scratch}")
        sides.append(Side(name, command, "simdist launch on its default network, to the finished folder", threads=1))
        questions += [
            read_value(name, "whole command", "wall_seconds", "s", seconds),
            read_value(name, "CPU time", "summed_cpu_seconds", "s", None),
            read_value(name, "summed PSS", "pss_bytes", "B", memory),
        ]
    missing = None if sys.platform == "linux" else "needs Linux, to read the proportional set size"
    return Case(
        name="launch_shapes",
        says="three steps of Llama 3 8B with transformers and FSDP2; CPU time and peak memory are of all processes",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=1,
        missing="has no smoke size, because its time goes into importing torch" if size.quick else missing,
    )


def read_value(side: str, what: str, key: str, unit: Unit, limit: float | None) -> Question:
    """Return the metric for one entry of a side's sample."""
    return Question(f"{side}: {what}", lambda found: found[side][key], unit, limit)
