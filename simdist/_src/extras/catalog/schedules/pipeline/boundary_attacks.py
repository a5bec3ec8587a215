"""Simulated Byzantine pipeline workers, which corrupt the activations or activation gradients that they send.

The attacks are those against which SENTINEL (arXiv 2603.03592) is evaluated; their formulas are our choice. Attackers
otherwise follow the protocol, and compute their own parameter gradients honestly.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt, PositiveFraction, PositiveInt, Settings
from simdist._src.models.stages import Tensors
from simdist._src.training.parallelism.pipeline.links import Direction
from simdist._src.worker.program.random import stream

AttackKind: TypeAlias = Literal["constant", "random", "scale", "bias", "sign_flip", "delay", "invisible_noise", "mixed"]

DEFAULT_STRENGTHS: dict[AttackKind, float] = {
    "constant": 0.0,
    "random": 1.0,
    "scale": -1.0,
    "bias": 1.0,
    "sign_flip": 0.3,
    "delay": 10.0,
    "invisible_noise": 0.9,
}
DEFAULT_SHARE = 0.25


class BoundaryAttack(Settings):
    """An attack in which some workers corrupt every message that they send to a neighboring stage.

    Attributes:
        kind: With s the ``strength`` and its default in parentheses: ``constant`` sends s in every entry (0).
            ``random`` sends Gaussian noise with s times the message's RMS (1). ``scale`` multiplies by s (-1). ``bias``
            adds s times the RMS (1). ``sign_flip`` negates a fraction s of the entries (0.3). ``delay`` sends the
            message of s steps ago (10). ``invisible_noise`` redraws a fraction s of the entries from a Gaussian with
            their feature's mean and variance (0.9). ``mixed`` draws one of these per attacker and step.
        strength: See ``kind``. Null uses the default, which ``mixed`` requires.
        direction: The messages to corrupt: ``activations``, ``activation_grads`` or ``both``.
        stages: The stages with attackers, from 0. Null is all but the first and the last.
        share: Fraction of each such stage's workers that attack, rounded down but at least one, and drawn from the
            seed. Null is 0.25.
        workers: Instead of ``share``, the attackers' indices within each such stage (replica x shards + shard).
        start: First step with corrupted messages. Null is the first step after ``schedule.warmup``.
    """

    kind: AttackKind = "constant"
    strength: float | None = None
    direction: Literal["activations", "activation_grads", "both"] = "activations"
    stages: tuple[NonNegativeInt, ...] | None = None
    share: PositiveFraction | None = None
    workers: tuple[NonNegativeInt, ...] | None = None
    start: PositiveInt | None = None

    @model_validator(mode="after")
    def _check_combination(self) -> BoundaryAttack:
        if self.share is not None and self.workers is not None:
            raise ValueError(f"got share {self.share} and workers {list(self.workers)}; expected only one of them")
        if (strength := self.strength) is None:
            return self
        if self.kind == "mixed":
            raise ValueError(f"strength: got {strength} for 'mixed', which uses each kind's default; expected null")
        if self.kind in ("sign_flip", "invisible_noise") and not 0 < strength <= 1:
            raise ValueError(f"strength: got {strength} for {self.kind!r}; expected a fraction above 0, at most 1")
        if self.kind == "delay" and not (strength >= 1 and strength.is_integer()):
            raise ValueError(f"strength: got {strength} for 'delay'; expected a whole number of steps, at least 1")
        return self

    @property
    def delay(self) -> int:
        """The number of steps for which an attacker keeps its honest messages."""
        return int(self.strength or DEFAULT_STRENGTHS["delay"]) if self.kind in ("delay", "mixed") else 0

    def corrupts(self, direction: Direction) -> bool:
        return self.direction in (direction, "both")

    def select_attackers(self, stages: int, workers: int, seed: int) -> dict[int, list[int]]:
        """Return the attackers' indices within their stage, by stage, for ``workers`` workers per stage.

        Raises:
            InputError: If a stage or a worker does not exist, or a stage sends nothing in the attacked direction.
        """
        first, end = int(not self.corrupts("activations")), stages - (not self.corrupts("activation_grads"))
        senders = list(range(first, end)) if stages > 1 else []
        attacked = range(1, stages - 1) if self.stages is None else self.stages
        if not attacked or not set(attacked) <= set(senders):
            got = "null, which leaves out the first and last" if self.stages is None else list(self.stages)
            raise InputError(
                f"schedule.attack.stages: got {got}, with mesh.stages {stages}; expected more stages, or some of those "
                f"that send in direction {self.direction!r}: {senders}"
            )
        if self.workers is not None:
            if not self.workers or max(self.workers) >= workers:
                raise InputError(
                    f"schedule.attack.workers: got {list(self.workers)}; expected indices from 0 to {workers - 1}"
                )
            return {stage: sorted(set(self.workers)) for stage in attacked}
        # The tolerance keeps products such as 0.29 * 100 from rounding down.
        count = max(1, int((self.share or DEFAULT_SHARE) * workers + 1e-9))
        orders = {
            stage: torch.randperm(workers, generator=stream(seed, "boundary_attackers", stage), device="cpu")
            for stage in attacked
        }
        return {stage: sorted(order[:count].tolist()) for stage, order in orders.items()}

    def corrupt(self, tensors: Tensors, old: Tensors, seed: int, attacker: str, step: int, micro: int) -> Tensors:
        """Return the message that an attacker sends in place of ``tensors``.

        Args:
            old: Its honest message of :attr:`delay` steps ago.
            attacker: RNG key that identifies the attacker and the direction.
        """
        kind = self.kind
        if kind == "mixed":
            draw = torch.randint(len(DEFAULT_STRENGTHS), (), generator=stream(seed, f"attack/{attacker}", None, step))
            kind = list(DEFAULT_STRENGTHS)[int(draw)]
        if kind == "delay":
            # A message of another shape, as with variable sequence lengths, would not fit the receiver's batch.
            return tuple(stale if stale.shape == x.shape else x for x, stale in zip(tensors, old, strict=True))
        strength = DEFAULT_STRENGTHS[kind] if self.strength is None else self.strength
        generator = stream(seed, f"attack/{attacker}", micro, step)
        return tuple(_corrupt_tensor(x, kind, strength, generator) for x in tensors)


def _corrupt_tensor(x: Tensor, kind: AttackKind, strength: float, generator: torch.Generator) -> Tensor:
    def draw_noise() -> Tensor:
        return torch.randn(x.shape, generator=generator).to(x)

    def draw_mask() -> Tensor:
        return (torch.rand(x.shape, generator=generator) < strength).to(x.device)

    if kind == "constant":
        return torch.full_like(x, strength)
    if kind == "scale":
        return strength * x
    if kind == "sign_flip":
        return torch.where(draw_mask(), -x, x)
    if kind == "invisible_noise":
        rows = x.reshape(-1, x.shape[-1]) if x.ndim > 1 else x.reshape(-1)
        return torch.where(draw_mask(), rows.mean(0) + rows.std(0, correction=0) * draw_noise(), x)
    size = strength * x.to(torch.promote_types(x.dtype, torch.float32)).square().mean().sqrt().to(x.dtype)
    return size * draw_noise() if kind == "random" else x + size
