"""Compare ``simdist launch`` with gloo processes under torchrun, on the same script."""

from __future__ import annotations

import sys

from analysis.benchmarks.case import (
    WHOLE,
    Case,
    Metric,
    Question,
    Side,
    Size,
    side_command,
    step_seconds,
)

NAMES = {"ddp": "DDP", "fsdp": "FSDP2"}
#: DDP rebuilds its buckets in step 2, so a launch reuses counts from step 5. Most steps should be later ones.
STEPS = 12


def read_method(method: str) -> tuple[Metric, Metric]:
    """Return the metrics for one method's step time and memory."""
    return (
        Metric(f"{NAMES[method]} step", lambda sample: step_seconds(sample[method])),
        Metric(f"{NAMES[method]} memory", lambda sample: sample[method]["pss_bytes"], "B"),
    )


def case(size: Size) -> Case:
    sides: list[Side] = []
    questions: list[Question] = []
    agree: list[tuple[str, ...]] = []
    metrics = (WHOLE, *(metric for method in NAMES for metric in read_method(method)))
    for ranks in (2,) if size.quick else (4, 32):
        gloo, ours = f"torchrun, {ranks} ranks", f"`launch`, {ranks} ranks"
        # Every gloo process imports torch, so one command trains with both methods.
        command = side_command("launchers", ",".join(NAMES), ranks, STEPS, "{scratch}")
        sides += [
            Side(gloo, (*command, "torchrun"), "torchrun, with gloo on loopback", threads=1),
            Side(ours, (*command, "simdist"), "simdist launch with its defaults, to the finished folder", threads=1),
        ]
        agree.append((gloo, ours))
        questions.append(Question(ours, ours, gloo, metrics))
    return Case(
        name="launch",
        says=f"{STEPS} steps of a 1M-parameter GPT with DDP and then with FSDP2, against torchrun with gloo",
        sides=tuple(sides),
        questions=tuple(questions),
        rounds=1,
        agree=tuple(agree),
        missing=None if sys.platform == "linux" else "needs Linux, to read the proportional set size",
    )
