"""The cost of the first steps of a method that later sends other messages, such as an uncompressed warm-up."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from simdist.runs.replay.recording import RecordedSteps, Replay
from simdist.units import SECONDS_PER_DAY, format_days, format_size, format_time


@dataclass(frozen=True)
class Startup:
    """The steps before a plan's steady period.

    Attributes:
        ends: the simulated seconds at which each of them ends.
        sent_bytes: what all workers send in all of them.
    """

    ends: Sequence[float]
    sent_bytes: int

    def to_dict(self) -> dict[str, float]:
        """Return the totals for ``plan.json``."""
        return {"steps": len(self.ends), "seconds": self.ends[-1], "sent_bytes_total": self.sent_bytes}

    def describe(self, workers: int) -> str:
        """Return a note on what these steps cost, and which figures include them."""
        steps = len(self.ends)
        subject = "the first step differs from the later ones: it takes"
        if steps > 1:
            subject = f"the first {steps:,} steps differ from the later ones: they take"
        seconds = self.ends[-1]
        time = format_days(seconds / SECONDS_PER_DAY) if seconds >= 3600 else format_time(float(f"{seconds:.3g}"))
        sent = format_size(self.sent_bytes / workers / steps, digits=3)
        return (
            f"{subject} {time}, with {sent} sent per worker and step. The training time includes this start-up, and "
            "the figures per step do not"
        )


def simulate_startup(parts: Sequence[tuple[RecordedSteps, int]], replay: Callable[[RecordedSteps], Replay]) -> Startup:
    """Return the cost of a start-up, given its consecutive parts and how often each occurs."""
    seconds: list[float] = []
    sent = 0
    for recording, repeats in parts:
        replayed = replay(recording)
        seconds += np.diff(replayed.columns["simulated_seconds"], prepend=0.0).tolist() * repeats
        sent += sum(replayed.list_sent()) * repeats
    return Startup(tuple(accumulate(seconds)), sent)
