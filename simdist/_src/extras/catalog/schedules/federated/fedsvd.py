"""FedSVD (Lee et al., arXiv 2505.12805): federated LoRA in which clients train B and the server orthonormalizes A."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import replace
from math import prod
from typing import Any, cast

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt
from simdist._src.extras.catalog.schedules.federated.base import (
    ClientState,
    FederatedProgram,
    FederatedSchedule,
    ServerState,
)
from simdist._src.extras.catalog.schedules.federated.messages import TensorChannel
from simdist._src.models.workload import Task
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker

#: The parts of their names by which PEFT marks the factors of linear or convolution layers, and of embeddings.
PEFT_FACTORS = {"lora_A": "lora_B", "lora_embedding_A": "lora_embedding_B"}


@schedules.register("fedsvd")
class FedSVD(FederatedSchedule):
    """FedSVD: clients train only LoRA's B, and the server refactors B A so that A is orthonormal (arXiv 2505.12805).

    Clients download both factors with ``wire.params`` and upload the change of B. They do not train A, but if it
    requires a gradient, those FLOPs are charged. Other trained parameters, such as a classifier, are averaged as under
    ``fedavg``.

    Bytes: A and B down, and B up, per sampled client and round.

    Checked against: A plain loop with a dense SVD, and ``fedavg`` with a frozen A
    (``tests/extras/catalog/schedules/federated/test_fedsvd.py``).

    Attributes:
        factors: Mapping from a part of the name of A ``[rank, inputs]`` to the text that replaces it in the name of B
            ``[outputs, rank]``. The default fits PEFT.
        refresh_every: Rounds between refactorings. 0 never refactors and never sends A, which is FFA-LoRA.
    """

    name: str = "fedsvd"
    factors: dict[str, str] = Field(default_factory=lambda: dict(PEFT_FACTORS))
    refresh_every: NonNegativeInt = 1

    def list_conflicts(self) -> Conflicts:
        own = {"stateful_server": "refactors the weights, but not the server's state"} if self.refresh_every else {}
        return {**super().list_conflicts(), **own}

    @property
    def cycle(self) -> int:
        return self.every * max(1, self.refresh_every)

    def refreshes(self, step: int) -> bool:
        """Return whether the server refactors after ``step``."""
        return self.refresh_every > 0 and step % self.cycle == 0

    def kind(self, step: int) -> Hashable:
        return super().kind(step), self.refreshes(step)

    def averages(self, axis: str, job: Job) -> Job:
        with suppress(InputError):  # :meth:`program` rejects a model without factors
            job = replace(job, task=cast("Task", _PartlyFrozenTask(job.task, find_factors(job.task, self.factors))))
        return super().averages(axis, job)

    def program(self, job: Job) -> FedSVDProgram:
        pairs = find_factors(job.task, self.factors)
        return FedSVDProgram(replace(job, task=cast("Task", _PartlyFrozenTask(job.task, pairs))), self, pairs)


def find_factors(task: Task, factors: Mapping[str, str]) -> dict[str, str]:
    """Return the name of each trained B by the name of its A.

    Raises:
        InputError: If there is no such pair, or the shapes of one cannot be multiplied.
    """
    specs = {param.name: param for unit in task.units for param in unit.params}
    pairs = {}
    for name, a in specs.items():
        for old, new in factors.items():
            b = specs.get(name.replace(old, new), a)
            if b is a or not b.moves:
                continue
            if min(len(a.shape), len(b.shape)) < 2 or a.shape[0] != prod(b.shape[1:]):
                raise InputError(
                    f"schedule.factors: got {name!r} of shape {a.shape} and {b.name!r} of shape {b.shape}; expected "
                    "the shapes [rank, inputs] and [outputs, rank]"
                )
            pairs[name] = b.name
    if not pairs:
        raise InputError(
            f"schedule.factors: got {dict(factors)}, which matches no pair of an A and a trained B among parameters "
            f"such as {', '.join(list(specs)[:6])}; expected a model with LoRA adapters, and the parts of their names "
            "that tell A from B"
        )
    return pairs


def refactor(b: Tensor, a: Tensor) -> tuple[Tensor, Tensor]:
    """Return ``U S`` and ``V^T`` of the SVD of ``b @ a``, in the shapes of ``b`` [m, r] and ``a`` [r, n].

    The product is never formed: with ``a^T = Q R``, it suffices to decompose ``b R^T``. The new A therefore spans the
    rows of the old one even if the product has a lower rank. Its rows beyond n, if any, are zero.
    """
    dtype = torch.promote_types(a.dtype, torch.float32)
    # The factorizations reject the values of a diverged run, which then pass through the products instead.
    q, r = torch.linalg.qr(a.to(dtype).nan_to_num(0, 0, 0).T)
    core = b.to(dtype) @ r.T
    rotation = torch.linalg.svd(core.nan_to_num(0, 0, 0), full_matrices=len(core) < len(r)).Vh
    missing = len(a) - len(r)
    return F.pad(core @ rotation.T, (0, missing)).to(b.dtype), F.pad(rotation @ q.T, (0, 0, 0, missing)).to(a.dtype)


class _PartlyFrozenTask:
    """A view of a task in which the parameters ``frozen`` are not trained."""

    def __init__(self, task: Task, frozen: Mapping[str, str]) -> None:
        self._task = task
        self.units = tuple(
            replace(unit, params=tuple(replace(p, trained=False) if p.name in frozen else p for p in unit.params))
            for unit in task.units
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)


class FedSVDProgram(FederatedProgram):
    """FedAvg without A among the trained parameters. Only the server changes A, and sends it with the model."""

    def __init__(self, job: Job, settings: FedSVD, pairs: Mapping[str, str]) -> None:
        super().__init__(job, settings)
        self.settings, self._pairs, self._pieces = settings, pairs, self.layout.pieces
        self._a_download = TensorChannel([self._pieces[name] for name in pairs], "factor_pull", "params")

    async def step(self, worker: Worker, state: ServerState | ClientState, step: int) -> tuple[Any, dict[str, Any]]:
        if self.settings.refresh_every and (step - 1) % self.every == 0:
            server, *slots = self._list_peers(worker)
            if isinstance(state, ServerState):
                await self._a_download.send(worker, state.outer.trained.still, dict.fromkeys(slots), wait=False)
            else:
                ((received, _),) = await self._a_download.receive(worker, [server])
                state = state._replace(trained=state.trained._replace(still=state.trained.still | received))
        # Validation precedes the refactoring, which leaves the product B A unchanged.
        state, report = await super().step(worker, state, step)
        if isinstance(state, ServerState) and self.settings.refreshes(step):
            state = await self._refresh(worker.within("shards"), state)
        return state, report

    async def _refresh(self, worker: Worker, state: ServerState) -> ServerState:
        trained, shards = state.outer.trained, worker.mesh.shards
        local = self.replica.local(trained, trained.params)
        for a_name, b_name in self._pairs.items():
            full = await self._gather(worker, local, (b_name, a_name))
            b, a = (x.flatten(1) for x in full.values())
            # A QR decomposition of A and an SVD of B's size, with their products.
            flops = float(len(a) * (6 * a.numel() + 10 * b.numel()) + 20 * len(a) ** 3)
            await worker.labelled("optimizer", b_name).compute(flops, "refactor", work="factorisation", kernels=len(a))
            for (name, old), new in zip(full.items(), refactor(b, a), strict=True):
                piece = self._pieces[name]
                local[name] = piece.local(piece.chunks(new.reshape(old.shape), shards.size)[shards.index or 0]).clone()
        trained = trained._replace(params=self.layout.stack(local), still={name: local[name] for name in trained.still})
        return state._replace(outer=state.outer._replace(trained=trained, anchor=self.outer.layout.stack(local)))

    async def _gather(self, worker: Worker, local: Values, names: tuple[str, ...]) -> Values:
        """All-gather some parameters over the server's shards, with ``wire.factors``."""
        full = {}
        for name in names:
            shards = worker.labelled("optimizer", name).mesh.shards
            flat = await shards.all_gather(local[name].flatten(), -1)
            full[name] = self._pieces[name].whole(flat.unflatten(-1, (shards.size, -1)))
        return full
