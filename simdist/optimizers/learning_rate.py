"""Learning rate schedules."""

from __future__ import annotations

import math
from typing import Literal

from pydantic import model_validator

from simdist.settings import Fraction, NonNegativeInt, PositiveFraction, Settings


class LearningRate(Settings):
    """Learning rate schedule: linear warmup, then a constant rate, linear decay or cosine decay.

    Attributes:
        warmup: number of steps over which the rate rises linearly from ``lr / warmup`` to ``lr``.
        shape: schedule after the warmup.
        final: fraction of the peak rate at the end of the decay. It is reached just after the last step, so the last
            step still updates the parameters with ``final=0``.
        decay_fraction: fraction of ``steps``, rounded to whole steps, over which the rate decays at the end of the run;
            it stays at the peak until then (warmup-stable-decay; microsoft/dion uses ``linear`` with 0.2). Null starts
            the decay right after the warmup, and it never starts earlier.
    """

    warmup: NonNegativeInt = 0
    shape: Literal["constant", "linear", "cosine"] = "constant"
    final: Fraction = 0.0
    decay_fraction: PositiveFraction | None = None

    @model_validator(mode="after")
    def _check_decay(self) -> LearningRate:
        if self.decay_fraction is not None and self.shape == "constant":
            raise ValueError(
                f"got decay_fraction {self.decay_fraction:g} with shape 'constant', which never decays; expected shape "
                "'linear' or 'cosine'"
            )
        return self

    def count_steps_before_decay(self, steps: int) -> int:
        """Return the number of warmup and stable steps in a run of ``steps`` steps."""
        return max(self.warmup, steps - round((self.decay_fraction or 1) * steps))

    def at(self, step: int, steps: int, lr: float) -> float:
        """Return the learning rate at ``step`` (0 to ``steps`` - 1) for the peak rate ``lr``.

        Examples:
            >>> [LearningRate(warmup=2, shape="linear").at(step, 6, 1.0) for step in range(6)]
            [0.5, 1.0, 1.0, 0.75, 0.5, 0.25]
            >>> [LearningRate(shape="linear", decay_fraction=0.5).at(step, 8, 1.0) for step in range(8)]
            [1.0, 1.0, 1.0, 1.0, 1.0, 0.75, 0.5, 0.25]
        """
        if step < self.warmup:
            return lr * (step + 1) / self.warmup
        start = self.count_steps_before_decay(steps)
        if step < start:
            return lr
        progress = (step - start) / max(1, steps - start)
        if self.shape == "linear":
            return lr * (1 - (1 - self.final) * progress)
        if self.shape == "cosine":
            return lr * (self.final + (1 - self.final) * (1 + math.cos(math.pi * progress)) / 2)
        return lr
