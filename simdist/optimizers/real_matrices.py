"""Collectives that leave out the all-zero padding of a stack of same-shape matrices.

A stack is padded so that every owner (a worker that processes whole matrices) has a tensor of the same shape. With many
owners, the padding is many times larger than the real matrices. It is sent and charged only with ``mesh.send_padding``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from simdist.linalg.zero_padding import pad_batch
from simdist.optimizers.stack import Stack
from simdist.program import Axis, Worker, together
from simdist.program.mesh_shape import parse_axis
from simdist.program.transfer_labels import Owners, Wire


def count_charged_matrices(stack: Stack, worker: Worker) -> int:
    """Return for how many matrices of ``stack`` a worker is charged compute: with padding only if that is sent."""
    return stack.count if worker.mesh.workers.label.options.sends_padding else len(stack.names)


class StackAxis:
    """The collectives of a mesh axis on a stack of ``count`` matrices, of which the first ``filled`` are real.

    Inputs and results include the padding. Of F ranks, rank i owns the ``count / F`` matrices from ``i count / F`` on,
    so the last ranks may own only padding. ``part`` and ``wire`` are those of :class:`simdist.program.Axis`.

    Attributes:
        sent: the number of matrices that are sent: ``filled``, or ``count`` if ``mesh.send_padding`` covers the axis.
        axis: the mesh axis, for collectives on ``sent`` matrices. It logs the share of their bytes that is padding.
    """

    def __init__(self, axis: Axis, filled: int, count: int, worker: Worker) -> None:
        padded_axes = axis.label.options.sends_padding
        sends_padding = parse_axis(axis.name)[0] != "replicas" if padded_axes == "shards" else padded_axes
        self.sent = count if sends_padding else filled
        self.axis = axis.labelled(replace(axis.label, padding=1 - filled / count)) if self.sent > filled else axis
        self._count = count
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

    async def send_to_owners(self, x: Tensor, part: str) -> Tensor:
        """Turn each rank's rows of all matrices, ``[..., count, rows, n]``, into ``[..., count / F, F rows, n]``."""
        return await self._exchange(
            lambda axis, select: axis.all_to_all(select(x), split_dim=-3, concat_dim=-2, part=part), owners_send=False
        )

    async def return_from_owners(self, x: Tensor, part: str, wire: Wire | None = None) -> Tensor:
        """Invert :meth:`send_to_owners`."""
        return await self._exchange(
            lambda axis, select: axis.all_to_all(select(x), split_dim=-2, concat_dim=-3, part=part, wire=wire)
        )

    async def reduce_to_owners(self, defer: Callable[..., Any], part: str, wire: Wire | None = None) -> Tensor:
        """Sum a stack x over the ranks, and return the owned matrices. ``defer(f)`` is ``f(x)``, possibly lazy."""
        return await self._exchange(
            lambda axis, select: axis.reduce_scatter(defer(select), -3, part=part, wire=wire), owners_send=False
        )

    async def gather_from_owners(self, x: Tensor, part: str, wire: Wire | None = None) -> Tensor:
        """All-gather the owned matrices ``x``, ``[..., count / F, m, n]``, and return ``[..., count, m, n]``."""
        if self.sent == self._count or parse_axis(self.axis.name)[0] != "replicas":
            return await self._exchange(lambda axis, select: axis.all_gather(select(x), -3, part=part, wire=wire))
        # Replicas broadcast instead, so that ``network.collectives`` selects the algorithm on the slow links.
        each = x.shape[-3]
        owned = [x.narrow(-3, 0, min(each, self.sent - first)) for first in range(0, self.sent, each)]
        parts = await together(*(self.axis.broadcast(x, root, part=part, wire=wire) for root, x in enumerate(owned)))
        return pad_batch(torch.cat(parts, -3), -3, self._count)

    async def _send_to_all(self, collective: Callable[[Tensor], Awaitable[Tensor]], x: Tensor, dim: int) -> Tensor:
        if self.sent == self._count or self.axis.size == 1:
            return await collective(x)
        result = await collective(x.narrow(dim, 0, self.sent))
        return self._ops.apply_shared(partial(pad_batch, dim=dim, count=self._count), result)

    async def _exchange(self, collective: Callable[..., Any], owners_send: bool = True) -> Tensor:
        """Run ``collective(axis, select)`` between all ranks and the owners. ``select`` picks from its input."""
        if self.sent == self._count or self.axis.size == 1:
            whole: Tensor = await collective(self.axis, lambda x: x)
            return whole
        each = self._count // self.axis.size
        full, rest = divmod(self.sent, each)

        async def exchange(owners: int, start: int, stop: int) -> Tensor:
            label = replace(self.axis.label, owners=Owners(owners, owners_send) if owners < self.axis.size else None)
            part: Tensor = await collective(
                self.axis.labelled(label), lambda x: x.unflatten(-3, (-1, each))[..., start:stop, :, :].flatten(-4, -3)
            )
            return torch.unflatten(part, -3, (-1, stop - start))

        # A collective's owners all have equally many matrices, so an owner with fewer takes part in only one of two.
        if not rest:
            return (await exchange(full, 0, each)).flatten(-4, -3)
        parts = await together(exchange(full + 1, 0, rest), exchange(max(full, 1), rest, each))
        return torch.cat(parts, -3).flatten(-4, -3)
