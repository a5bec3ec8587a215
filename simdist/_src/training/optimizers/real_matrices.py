"""Collectives on a stack of same-shape matrices, which ranks divide unequally if their number does not divide it.

An *owner* is a worker that processes whole matrices. With more workers than matrices, most own none, and neither store
nor compute any. A stack may instead be padded with all-zero matrices (see
:func:`simdist._src.training.optimizers.stacks`). Every worker then holds equally many, but the padding is sent and
charged only with ``mesh.send_padding``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.optimizers.stack import Stack
from simdist._src.worker.linalg.zero_padding import make_placeholder, pad_batch
from simdist._src.worker.program import Axis, Worker, together
from simdist._src.worker.program.mesh_shape import parse_axis
from simdist._src.worker.program.transfer_labels import Owners, Wire


def count_charged_matrices(stack: Stack, worker: Worker) -> int:
    """Return for how many matrices of ``stack`` a worker is charged compute: with padding only if that is sent."""
    return stack.count if worker.mesh.workers.label.options.sends_padding else len(stack.names)


class StackAxis:
    """The collectives of a mesh axis on a stack of ``count`` matrices, of which the first ``filled`` are real.

    Of F ranks, rank i owns up to ``each = ceil(count / F)`` matrices from ``i each`` on. Zeros fill up a rank's *owned*
    tensor to ``[..., each, m, n]``. Unless the stack is padded, that is a placeholder on a rank that owns nothing, and
    stacked workers omit such ranks. ``part`` and ``wire`` are those of :class:`simdist.program.Axis`.

    Attributes:
        sent: the number of matrices that are sent: ``filled``, or ``count`` with ``mesh.send_padding``.
        axis: the mesh axis, for collectives on ``sent`` matrices. It logs the share of their bytes that is padding.
    """

    def __init__(self, axis: Axis, filled: int, count: int, worker: Worker) -> None:
        self.sent = count if axis.label.options.sends_padding else filled
        self.axis = axis.labelled(replace(axis.label, padding=1 - filled / count)) if self.sent > filled else axis
        self._count = count
        self._each = -(-count // axis.size)
        #: The number of ranks that hold matrices, real or not.
        self._holders = -(-count // self._each)
        self._is_even = axis.size == 1 or self.sent == self._each * axis.size
        self._ops = worker.ops

    @classmethod
    def over_shards(cls, stack: Stack, worker: Worker) -> StackAxis:
        return cls(worker.mesh.shards, len(stack.names), stack.count, worker)

    @classmethod
    def over_replicas(cls, stack: Stack, worker: Worker) -> StackAxis:
        return cls(worker.mesh.replicas, len(stack.names), stack.count, worker)

    async def sum(self, x: Tensor, part: str, wire: Wire | None = None, dim: int = -3) -> Tensor:
        """Sum ``x`` over the ranks. ``dim`` indexes the matrices."""
        return await self._send_to_all(partial(self.axis.sum, part=part, wire=wire), x, dim)

    async def mean(self, x: Tensor, part: str, wire: Wire | None = None, dim: int = -3) -> Tensor:
        """Average ``x`` over the ranks. ``dim`` indexes the matrices."""
        return await self._send_to_all(partial(self.axis.mean, part=part, wire=wire), x, dim)

    async def gather_rows(self, x: Tensor, part: str, dim: int = -3) -> Tensor:
        """All-gather the rows of ``x``. ``dim`` indexes the matrices."""
        return await self._send_to_all(partial(self.axis.all_gather, dim=-2, part=part), x, dim)

    def select_owned(self, x: Tensor) -> Tensor:
        """Return this rank's matrices of ``x``, ``[..., count, m, n]``, without communication."""
        if self._count % self.axis.size == 0:
            share: Tensor = self.axis.share(x, -3)
            return share

        def select(x: Tensor, rank: int) -> Tensor:
            if rank >= self._holders:
                return make_placeholder(x, (*x.shape[:-3], self._each, *x.shape[-2:]))
            return pad_batch(x[..., rank * self._each : (rank + 1) * self._each, :, :], -3, self._each)

        if (rank := self._get_rank(x)) is not None:
            return select(x, rank)
        dim, ranks = self._locate_holders()
        return torch.cat([select(x.narrow(dim, i % x.shape[dim], 1), rank) for i, rank in enumerate(ranks)], dim)

    def add_idle_ranks(self, owned: Tensor) -> Tensor:
        """Return ``owned`` with an entry for every stacked worker, as an optimizer's state needs."""
        if self._holders == self.axis.size or self._get_rank(owned) is not None:
            return owned
        dim, ranks = self._ops.locate_ranks(self.axis.name)
        return pad_batch(owned, dim, len(ranks))

    def drop_idle_ranks(self, owned: Tensor) -> Tensor:
        """Invert :meth:`add_idle_ranks`."""
        if self._holders == self.axis.size or self._get_rank(owned) is not None:
            return owned
        dim, ranks = self._locate_holders()
        return owned.narrow(dim, 0, min(len(ranks), owned.shape[dim]))

    async def send_to_owners(self, x: Tensor, part: str) -> Tensor:
        """Turn each rank's rows of all matrices, ``[..., count, rows, n]``, into ``[..., each, F rows, n]``."""
        return await self._deliver(
            lambda axis, select: axis.all_to_all(select(x), split_dim=-3, concat_dim=-2, part=part)
        )

    async def reduce_to_owners(self, defer: Callable[..., Any], part: str, wire: Wire | None = None) -> Tensor:
        """Sum a stack x over the ranks, and return the owned matrices. ``defer(f)`` is ``f(x)``, possibly lazy."""
        return await self._deliver(lambda axis, select: axis.reduce_scatter(defer(select), -3, part=part, wire=wire))

    async def return_from_owners(
        self, x: Tensor, part: str, wire: Wire | None = None, rows: int | None = None
    ) -> Tensor:
        """Invert :meth:`send_to_owners`. If ``rows`` is given, zero rows are appended until each rank gets so many."""
        if rows is not None:
            height = rows * self.axis.size
            if (self._get_rank(x) or 0) >= self._holders:
                x = make_placeholder(x, (*x.shape[:-2], height, x.shape[-1]))
            else:
                x = pad(x, (0, 0, 0, height - x.shape[-2]))
        return await self._collect(partial(Axis.all_to_all, split_dim=-2, concat_dim=-3, part=part, wire=wire), x)

    async def gather_from_owners(self, x: Tensor, part: str, wire: Wire | None = None) -> Tensor:
        """All-gather the owned matrices ``x``, ``[..., each, m, n]``, and return ``[..., count, m, n]``."""
        if self._is_even or parse_axis(self.axis.name)[0] != "replicas":
            return await self._collect(partial(Axis.all_gather, dim=-3, part=part, wire=wire), x)
        # Replicas broadcast instead, so that ``network.collectives`` selects the algorithm on the slow links.
        owned = [x.narrow(-3, 0, min(self._each, self.sent - first)) for first in range(0, self.sent, self._each)]
        parts = await together(*(self.axis.broadcast(x, root, part=part, wire=wire) for root, x in enumerate(owned)))
        return pad_batch(torch.cat(parts, -3), -3, self._count)

    async def _send_to_all(self, collective: Callable[[Tensor], Awaitable[Tensor]], x: Tensor, dim: int) -> Tensor:
        if self.sent == self._count or self.axis.size == 1:
            return await collective(x)
        result = await collective(x.narrow(dim, 0, self.sent))
        return self._ops.apply_shared(partial(pad_batch, dim=dim, count=self._count), result)

    async def _deliver(self, collective: Callable[[Axis, Callable[[Tensor], Tensor]], Awaitable[Tensor]]) -> Tensor:
        """Run ``collective(axis, select)`` from all ranks to the owners. ``select`` picks its input from the stack."""
        if self._is_even:
            return await collective(self.axis, lambda x: x)

        async def deliver(owners: int, entries: slice) -> Tensor:
            def select(x: Tensor) -> Tensor:
                held = pad_batch(x[..., : owners * self._each, :, :], -3, owners * self._each)
                return torch.unflatten(held, -3, (owners, self._each))[..., entries, :, :].flatten(-4, -3)

            owned = await collective(self._restrict(owners, send=False), select)
            if (rank := self._get_rank(owned)) is not None:
                return owned.contiguous() if rank < self._holders else owned
            dim, ranks = self._locate_holders()
            if owned.shape[-2] == self.axis.size == len(self._ops.locate_ranks(self.axis.name)[1]):
                # Single rows arrive ordered by sender in memory. Keep that, because sums round by the layout.
                return pad_batch(owned.movedim(-2, dim), dim + 1, len(ranks)).movedim(dim, -2)
            return pad_batch(owned, dim, len(ranks))

        first, *second = self._divide()
        return torch.cat(await together(deliver(*first), deliver(*second[0])), -3) if second else await deliver(*first)

    async def _collect(self, collective: Callable[[Axis, Tensor], Awaitable[Tensor]], owned: Tensor) -> Tensor:
        """Run ``collective(axis, x)`` from the owners to all ranks, and return the stack."""
        if self._is_even:
            return await collective(self.axis, owned)
        if self.sent % self._each == 0:
            return pad_batch(
                await collective(self._restrict(self.sent // self._each, send=True), owned), -3, self._count
            )

        async def collect(owners: int, entries: slice) -> Tensor:
            part = await collective(self._restrict(owners, send=True), owned[..., entries, :, :])
            return pad_batch(torch.unflatten(part, -3, (owners, -1)), -4, self._holders)

        parts = await together(*(collect(*part) for part in self._divide()))
        return torch.cat(parts, -3).flatten(-4, -3).narrow(-3, 0, self._count).contiguous()

    def _divide(self) -> list[tuple[int, slice]]:
        """Return the number of owners in each collective, and which of their matrices it carries.

        A collective's owners all have equally many matrices, so an owner with fewer takes part in only one of two.
        """
        full, rest = divmod(self.sent, self._each)
        return [(full + 1, slice(rest)), (max(full, 1), slice(rest, None))] if rest else [(full, slice(None))]

    def _restrict(self, owners: int, send: bool) -> Axis:
        if owners == self.axis.size:
            return self.axis
        return self.axis.labelled(replace(self.axis.label, owners=Owners(owners, send)))

    def _get_rank(self, x: Tensor) -> int | None:
        """Return the group rank of the worker that holds ``x``, or None if workers are stacked."""
        # Shapes are equal on all ranks, and a dry run shares a call between workers only if it reads no rank.
        # For whole matrices, the axis has size 1 but keeps the shard's index.
        return 0 if x.is_meta or self.axis.size == 1 else self.axis.index

    def _locate_holders(self) -> tuple[int, range]:
        """Return the dim and the ranks of the stacked workers in an owned tensor. There is always at least one."""
        dim, ranks = self._ops.locate_ranks(self.axis.name)
        return dim, ranks[: max(1, self._holders - ranks.start)]
