"""Learning rate schedules."""

from __future__ import annotations

import math
from typing import Literal

from simdist.settings import Fraction, NonNegativeInt, Settings


class LearningRate(Settings):
    """Learning rate schedule: linear warmup, then a constant rate, linear decay or cosine decay.

    Attributes:
        warmup: number of steps over which the rate rises linearly from ``lr / warmup`` to ``lr``.
        shape: schedule after the warmup.
        final: fraction of the peak rate at the end of the decay. It is reached just after the last step, so the last
            step still updates the parameters with ``final=0``.
    """

    warmup: NonNegativeInt = 0
    shape: Literal["constant", "linear", "cosine"] = "constant"
    final: Fraction = 0.0

    def at(self, step: int, steps: int, lr: float) -> float:
        """Return the learning rate at ``step`` (0 to ``steps`` - 1) for the peak rate ``lr``.

        Examples:
            >>> [LearningRate(warmup=2, shape="linear").at(step, 6, 1.0) for step in range(6)]
            [0.5, 1.0, 1.0, 0.75, 0.5, 0.25]
        """
        if step < self.warmup:
            return lr * (step + 1) / self.warmup
        progress = (step - self.warmup) / max(1, steps - self.warmup)
        if self.shape == "linear":
            return lr * (1 - (1 - self.final) * progress)
        if self.shape == "cosine":
            return lr * (self.final + (1 - self.final) * (1 + math.cos(math.pi * progress)) / 2)
        return lr
