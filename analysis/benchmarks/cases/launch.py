"""Compare ``simdist launch`` with gloo processes under torchrun, on the same script."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from operator import itemgetter

from analysis.benchmarks.case import Case, Question, Round, Sample, Side, Size, Unit, side_command, step_seconds

METHODS = {"DDP": "ddp", "FSDP2": "fsdp"}
RANKS = (4, 8, 32)
STEPS = 6
#: Each metric's label, how it is read from a sample, its unit, and the target for simdist's over gloo's.
METRICS: tuple[tuple[str, Callable[[Sample], float], Unit, float | None], ...] = (
    ("whole command", itemgetter("wall_seconds"), "s", 1.0),
    ("steady step", step_seconds, "s", None),
    ("summed PSS", itemgetter("pss_bytes"), "B", 0.5),
)


def case(size: Size) -> Case:
    sides: list[Side] = []
    questions: list[Question] = []
    agree: list[tuple[str, ...]] = []
    for ranks in RANKS:
        for name, method in METHODS.items():
            label = f"{name}, {ranks} ranks"
            ours, gloo = f"launch, {label}", f"gloo, {label}"
            command = partial(side_command, "launchers", method, ranks, STEPS, "{scratch}")
            sides += [
                Side(ours, command("simdist"), "simdist launch with its defaults, to the finished folder", threads=1),
                Side(gloo, command("torchrun"), "torchrun, with gloo on loopback", threads=1),
            ]
            agree.append((gloo, ours))
            for what, read, unit, limit in METRICS:
                questions += [
                    Question(f"{ours}: {what}", partial(_read_side, read, ours), unit),
                    Question(f"{ours}: {what} over gloo", partial(_divide_sides, read, ours, gloo), "x", limit),
                ]
    missing = None if sys.platform == "linux" else "needs Linux, to read the proportional set size"
    return Case(
        name="launch",
        says=f"one script, {STEPS} steps of a 1M-parameter GPT; memory is the PSS of all processes, launcher included",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=1,
        agree=tuple(agree),
        missing="has no smoke size, because its time goes into importing torch" if size.quick else missing,
    )


def _read_side(read: Callable[[Sample], float], side: str, found: Round) -> float:
    return read(found[side])


def _divide_sides(read: Callable[[Sample], float], side: str, base: str, found: Round) -> float:
    return read(found[side]) / read(found[base])
