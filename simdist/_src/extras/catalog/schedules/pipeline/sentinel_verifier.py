"""The SENTINEL-style verifier, which checks the messages that one worker receives in one direction.

A tensor is viewed as rows x_i along its last dimension, and compared with the EMA e of the accepted rows' mean:

- the mean of ``|x_i - e|`` (L1) and the RMS of ``x_i - e`` (L2);
- the sliced Wasserstein distance between the rows and e, the mean of ``|<u, x_i - e>|`` over fixed random directions u;
- the fraction of entries whose sign differs from e's.

The first three are taken as logarithms, because the size of gradients is heavy-tailed. The verifiers of a stage pool
their observations after each step, so they all hold the same EMA and thresholds.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from math import nan, prod
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.models.stages import Tensors
from simdist._src.training.parallelism.pipeline.links import Direction
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import normal

#: Ledger purpose of the checks and of pooling their results.
VERIFICATION = "verification"
METRICS = 4
PROJECTIONS = 16
#: Lower bound of the interquartile range, so that a nearly constant distance does not get a threshold of zero width.
MIN_SPREAD = 0.01


class VerifierSettings(NamedTuple):
    """The settings of :class:`.sentinel.Sentinel` that apply to one direction's verifier."""

    beta: float
    warmup: int
    kappa: float
    false_positive_rate: float
    strikes: int
    forgiveness: float


class Verdict(IntEnum):
    """The result of a check. A message is skipped if an earlier verifier has flagged its micro-batch."""

    ACCEPTED = 0
    FLAGGED = 1
    SKIPPED = 2


class VerifierState(NamedTuple):
    """What a verifier keeps between steps. Tensors are float32.

    Attributes:
        ema: The EMAs of the message's tensors, concatenated, ``[features]``.
        window: The distances of the stage's recent messages, oldest first, or NaN for those that were not accepted,
            ``[steps x workers x micro-batches, METRICS x tensors]``.
        strikes: The sender's current strikes.
    """

    ema: Tensor
    window: Tensor
    strikes: float


def count_features(shapes: Sequence[tuple[int, ...]]) -> list[int]:
    """Return the size of each tensor's EMA. The only dimension of a vector is taken to be the batch."""
    return [shape[-1] if len(shape) > 1 else 1 for shape in shapes]


def init_verifier(shapes: Sequence[tuple[int, ...]], messages: int, like: Tensor) -> VerifierState:
    """Return the initial state for a window of ``messages`` messages, on the device of ``like``."""
    window = like.new_full((messages, METRICS * len(shapes)), nan, dtype=torch.float32)
    return VerifierState(window.new_zeros(sum(count_features(shapes))), window, 0.0)


def measure_distances(rows: Tensor, ema: Tensor, seed: int) -> Tensor:
    """Return the ``METRICS`` distances between ``rows`` (``[n, features]``) and ``ema`` (``[features]``)."""
    difference = rows - ema
    directions = normal((len(ema), PROJECTIONS), seed, "sentinel/projections").to(rows)
    projected = difference @ (directions / directions.norm(dim=0))
    sizes = torch.stack([difference.abs().mean(), difference.square().mean().sqrt(), projected.abs().mean()])
    flipped = (rows.sign() != ema.sign()).to(rows.dtype).mean()
    return torch.cat([sizes.clamp_min(torch.finfo(rows.dtype).tiny).log(), flipped[None]])


def compute_thresholds(window: Tensor, min_kappa: float, false_positive_rate: float) -> tuple[Tensor, Tensor]:
    """Return ``Q1 - kappa * IQR`` and ``Q3 + kappa * IQR`` for each column of ``window``, or NaN if it has no values.

    kappa is the smallest value from ``min_kappa`` up that leaves at most ``false_positive_rate`` of the window's
    messages outside of any threshold.
    """
    first, third = window.nanquantile(window.new_tensor([0.25, 0.75]), dim=0)
    spread = (third - first).clamp_min(MIN_SPREAD)
    needed = (torch.maximum(first - window, window - third) / spread).amax(1)
    kappa = needed.nanquantile(1 - false_positive_rate, interpolation="higher").nan_to_num(0.0).clamp_min(min_kappa)
    return first - kappa * spread, third + kappa * spread


class Verifier:
    """One step's checks of the messages in one direction, whose tensors have the given ``shapes``."""

    def __init__(
        self,
        settings: VerifierSettings,
        direction: Direction,
        shapes: Sequence[tuple[int, ...]],
        state: VerifierState,
        step: int,
    ) -> None:
        self._settings, self._direction, self._state, self._step = settings, direction, state, step
        self._emas, self._numel = state.ema.split(count_features(shapes)), sum(map(prod, shapes))
        self._thresholds = None
        if step > settings.warmup and not state.ema.is_meta:
            self._thresholds = compute_thresholds(state.window, settings.kappa, settings.false_positive_rate)
        self.verdicts: list[Verdict] = []
        self._distances: list[Tensor] = []
        self._means: list[Tensor] = []

    async def check(self, worker: Worker, tensors: Tensors, skip: bool) -> Tensors:
        """Append the message's verdict to :attr:`verdicts`. Return the message if it is accepted, or else the EMA."""
        # Skipped messages are charged too, so that simulated time does not depend on values.
        await worker.labelled(VERIFICATION, self._direction).compute(
            (8.0 + 2 * PROJECTIONS) * self._numel,
            "check",
            memory_bytes=sum(map(worker.ops.own_bytes, tensors)),
            work="elementwise",
        )
        if self._state.ema.is_meta:
            self.verdicts.append(Verdict.ACCEPTED)
            return tensors
        # A tensor whose last dimension varies between micro-batches is treated as having one feature.
        emas = [
            ema if x.shape[-1:] == ema.shape else ema.mean(0, keepdim=True)
            for x, ema in zip(tensors, self._emas, strict=True)
        ]
        rows = [x.float().reshape(-1, len(ema)) for x, ema in zip(tensors, emas, strict=True)]
        distances = torch.cat([measure_distances(x, ema, worker.seed) for x, ema in zip(rows, emas, strict=True)])
        self._distances.append(distances)
        self._means.append(torch.cat([x.mean(0).expand_as(ema) for x, ema in zip(rows, self._emas, strict=True)]))
        self.verdicts.append(Verdict.SKIPPED if skip else self._judge(distances))
        if self.verdicts[-1] == Verdict.ACCEPTED:
            return tensors
        return tuple(
            ema.to(x.dtype).expand(x.numel() // len(ema), -1).reshape(x.shape).clone()
            for x, ema in zip(tensors, emas, strict=True)
        )

    def _judge(self, distances: Tensor) -> Verdict:
        if self._thresholds is None:
            return Verdict.ACCEPTED
        low, high = self._thresholds
        # Written so that a NaN distance fails and a NaN threshold, from an empty window, passes.
        passed = ((low <= distances) & (distances <= high)) | low.isnan()
        return Verdict.ACCEPTED if decide(passed.all(), planned=True) else Verdict.FLAGGED

    async def finish_step(self, worker: Worker) -> tuple[VerifierState, bool]:
        """Pool the step's observations over the stage, and return the new state and whether to ban the sender."""
        settings, state = self._settings, self._state
        stage = worker.labelled(VERIFICATION, self._direction, "packed", "fp32").mesh.workers
        if state.ema.is_meta:
            await stage.all_gather(state.window.new_empty(len(self.verdicts), state.window.shape[1] + 1), -2)
            await stage.sum(state.ema)
            return state, False
        own = state.ema.new_tensor([int(verdict) for verdict in self.verdicts])
        pooled = await stage.all_gather(torch.cat([torch.stack(self._distances), own[:, None]], 1), -2)
        distances, verdicts = pooled[:, :-1], pooled[:, -1]
        # Most workers are honest, so if most senders are flagged the distribution has shifted. Without learning from
        # those messages, the thresholds would never follow and everyone would be banned.
        suspects = (verdicts == Verdict.FLAGGED).view(stage.size, -1).any(1)
        shifted = decide(2 * suspects.sum() > stage.size, planned=False)
        learned = (verdicts == Verdict.ACCEPTED) | ((verdicts == Verdict.FLAGGED) & shifted)
        learned = learned & distances.isfinite().all(1)
        total = await stage.sum(torch.where(stage.share(learned, -1)[:, None], torch.stack(self._means), 0).sum(0))
        ema, window, strikes = state
        if count := decide(learned.sum(), planned=0):
            ema = total / count if self._step == 1 else settings.beta * ema + (1 - settings.beta) * total / count
        if self._step > 1:  # the first step has no EMA to measure distances from
            window = torch.cat([window[len(distances) :], torch.where(learned[:, None], distances, nan)])
        if not shifted:
            forgiven = settings.forgiveness * self.verdicts.count(Verdict.ACCEPTED)
            strikes = max(0.0, strikes + self.verdicts.count(Verdict.FLAGGED) - forgiven)
        bans = strikes >= settings.strikes
        return VerifierState(ema, window, 0.0 if bans else strikes), bans
