"""Learning rate schedules."""

from __future__ import annotations

import math
from typing import Literal

from pydantic import model_validator

from simdist._src.base.settings import Fraction, NonNegativeInt, PositiveFraction, PositiveInt, Settings


class LearningRate(Settings):
    """Learning rate schedule: linear warmup, then a constant rate, or linear, cosine or step decay.

    Attributes:
        warmup: number of steps over which the rate rises linearly from ``lr / warmup`` to ``lr``.
        shape: schedule after the warmup. ``step`` multiplies the rate by ``gamma`` at each of the ``milestones``.
        final: fraction of the peak rate at the end of the decay. It is reached just after the last step, so the last
            step still updates the parameters with ``final=0``.
        decay_fraction: final fraction of the run over which the rate decays, rounded to whole steps. The rate stays at
            the peak until then (warmup-stable-decay; microsoft/dion uses ``linear`` with 0.2). Null starts the decay
            right after the warmup. The decay never overlaps the warmup.
        milestones: numbers of completed steps after which ``shape: step`` lowers the rate, as in ``MultiStepLR``.
        gamma: factor by which the rate is multiplied at each milestone.
        scaling: how the peak rate follows the batch size. With k times ``reference_batch`` examples per optimizer step,
            it is ``k lr`` (``linear``; Goyal et al., arXiv 1706.02677) or ``sqrt(k) lr`` (``sqrt``). Synchronous
            training counts the global batch. Methods with local steps, such as local SGD, count one replica's batch.
        reference_batch: number of examples per step for which the optimizer's ``lr`` is meant; needed for ``scaling``.
        warmup_from: where the warmup starts: near ``zero``, or at the ``unscaled`` rate ``lr``, from which it moves
            linearly to reach the scaled rate after ``warmup`` steps (the gradual warmup of Goyal et al.).
    """

    warmup: NonNegativeInt = 0
    shape: Literal["constant", "linear", "cosine", "step"] = "constant"
    final: Fraction = 0.0
    decay_fraction: PositiveFraction | None = None
    milestones: tuple[PositiveInt, ...] = ()
    gamma: PositiveFraction = 0.1
    scaling: Literal["none", "linear", "sqrt"] = "none"
    reference_batch: PositiveInt | None = None
    warmup_from: Literal["zero", "unscaled"] = "zero"

    @model_validator(mode="after")
    def _check_decay(self) -> LearningRate:
        if self.decay_fraction is not None and self.shape == "constant":
            raise ValueError(
                f"got decay_fraction {self.decay_fraction:g} with shape 'constant', which never decays; expected shape "
                "'linear' or 'cosine'"
            )
        if (self.shape == "step") != bool(self.milestones):
            raise ValueError(
                f"got shape {self.shape!r} with milestones {list(self.milestones)}; expected shape 'step' together "
                "with milestones such as [300, 600], or neither"
            )
        if self.shape == "step" and self.decay_fraction is not None:
            raise ValueError(f"got decay_fraction {self.decay_fraction:g} with shape 'step'; expected only milestones")
        if self.scaling != "none" and self.reference_batch is None:
            raise ValueError(
                f"got scaling {self.scaling!r} without reference_batch; expected the number of examples per step for "
                "which optimizer.lr is meant, such as 256"
            )
        return self

    def compute_scale(self, batch_size: int) -> float:
        """Return the learning rate multiplier: ``batch_size / reference_batch``, its square root, or 1 if unscaled."""
        if self.scaling == "none" or self.reference_batch is None:
            return 1.0
        ratio = batch_size / self.reference_batch
        return ratio if self.scaling == "linear" else math.sqrt(ratio)

    def at_batch_size(self, step: int, steps: int, lr: float, batch_size: int) -> float:
        """Return the learning rate at ``step`` (0 to ``steps`` - 1) for a base rate ``lr`` scaled to ``batch_size``.

        Examples:
            >>> rates = LearningRate(warmup=3, warmup_from="unscaled", scaling="linear", reference_batch=8)
            >>> [rates.at_batch_size(step, 5, 1.0, 32) for step in range(5)]
            [1.0, 2.0, 3.0, 4.0, 4.0]
        """
        peak = lr * self.compute_scale(batch_size)
        if step < self.warmup and self.warmup_from == "unscaled":
            return lr + (peak - lr) * step / self.warmup
        return self.at(step, steps, peak)

    def count_steps_before_decay(self, steps: int) -> int:
        """Return the number of steps before the learning rate starts to decay, in a run of ``steps`` steps."""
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
        if self.shape == "step":
            return math.prod((self.gamma for milestone in self.milestones if step >= milestone), start=lr)
        start = self.count_steps_before_decay(steps)
        if step < start:
            return lr
        progress = (step - start) / max(1, steps - start)
        if self.shape == "linear":
            return lr * (1 - (1 - self.final) * progress)
        if self.shape == "cosine":
            return lr * (self.final + (1 - self.final) * (1 + math.cos(math.pi * progress)) / 2)
        return lr
