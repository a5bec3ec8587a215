"""The base class of attacks. Every scenario needs it, but only a run with an attack loads the built-in ones."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt, Settings
from simdist._src.base.settings.registry import Registry
from simdist._src.worker.program import Worker
from simdist._src.worker.program.mesh import MeshShape, parse_axis


@dataclass(frozen=True)
class AttackContext:
    """Context in which an attack corrupts a gradient.

    Attributes:
        worker: handle of the worker, or of a cohort (all workers simulated together in batched tensors).
        wrong: whether each worker is an attacker, ``[..., 1]``.
        attackers: number of attackers.
        key: RNG key that identifies the gradient.
        step: step number, starting at 1.
    """

    worker: Worker
    wrong: Tensor
    attackers: int
    key: str
    step: int

    async def honest_mean(self, x: Tensor) -> Tensor:
        """Return the mean of ``x`` over the honest workers."""
        workers = self.worker.mesh.measuring().workers
        honest_sum: Tensor = await workers.sum(torch.where(self.wrong, 0, x))
        return honest_sum / max(1, workers.size - self.attackers)


class Attack(Settings, ABC):
    """Base class for attacks, in which some workers submit a corrupted gradient.

    Attributes:
        workers: number of attackers; they are the workers with the lowest indices.
    """

    name: str
    workers: PositiveInt = 1

    #: Whether the attack reads the honest workers' gradients, which must then be computed at the same time.
    omniscient: ClassVar[bool] = False

    def check_workers(self, workers: int) -> None:
        """Raise InputError if the attack is invalid for this total number of workers."""
        if self.workers >= workers:
            raise InputError(
                f"workers: got {self.workers} of {workers}; expected fewer, so that at least one worker is honest"
            )

    async def on(self, x: Tensor, worker: Worker, key: str, step: int) -> Tensor:
        """Return the gradient ``x`` (``[..., length]``), corrupted on attackers and unchanged on honest workers.

        Args:
            key: RNG key, unique to this part of the gradient.
        """
        is_attacker = worker.ops.each(lambda index: torch.tensor([index < self.workers], device=x.device))
        corrupted = await self.instead(x, AttackContext(worker, is_attacker, self._count_present(worker), key, step))
        return torch.where(is_attacker, corrupted, x)

    def _count_present(self, worker: Worker) -> int:
        """Return the number of attackers on ``worker.mesh.workers``, which may be a subgroup."""
        axis = worker.mesh.workers
        if (replicas := parse_axis(axis.name)[1]) is None:
            return self.workers
        members = MeshShape(len(replicas), axis.size // len(replicas)).list_members(axis.name, 0)
        return sum(index < self.workers for index in members)

    @abstractmethod
    async def instead(self, x: Tensor, scene: AttackContext) -> Tensor:
        """Return the gradient that an attacker submits in place of ``x``.

        Honest workers call this too, so it may use collectives.
        """


attacks: Registry[type[Attack]] = Registry("attack")
