"""``Stack``, the description of same-shape parameters that an optimizer updates as one batched tensor."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

import torch
from torch import Tensor

from simdist._src.worker.program import MeshShape, Worker


@dataclass(frozen=True)
class Stack:
    """A description of same-shaped parameters that an optimizer updates together, stacked into one tensor.

    Attributes:
        names: names of the parameters, in stack order.
        shape: unsharded shape of one parameter.
        rows: rows in one worker's shard, ``ceil(shape[0] / shards)``. The last shards have padding rows that stay zero.
        count: length of the stack. Entries beyond ``len(names)`` are all-zero dummies that let ranks divide the stack
            evenly. Built-in optimizers have at most one, unless ``mesh.send_padding`` is set.
        decay: weight decay for this stack; True means the optimizer's ``weight_decay``.
        keys: ``names`` followed by None for each dummy. If FSDP ranks hold different matrices, such as MoE experts,
            each rank has its own such list. ``keys`` then concatenates the lists in rank order.
        title: the name under which the stack's transfers are logged.
        skips: whether individual parameters can skip steps and so need their own step counts (:meth:`counter`).
        turned: whether this stack describes transposed matrices (:meth:`transposed`).
        _slices: number of tensor-parallel workers that divide the columns.
        inputs_first: whether the rows of the matrices are inputs, as in GPT-2, and not outputs (:attr:`fans`).
    """

    names: tuple[str, ...]
    shape: tuple[int, ...]
    rows: int
    count: int
    mesh: MeshShape
    decay: float
    keys: tuple[str | None, ...]
    title: str
    skips: bool = False
    turned: bool = False
    _slices: int = field(default=1, repr=False)
    inputs_first: bool = False

    @classmethod
    def of(
        cls, names: Sequence[str], shape: tuple[int, ...], rows: int, count: int, mesh: MeshShape, decay: float
    ) -> Stack:
        """Describe a batch of the parameters ``names``. Extra all-zero tensors pad the batch to length ``count``.

        ``shape`` is one parameter's unsharded shape, ``rows`` its rows per FSDP rank and ``decay`` its weight decay.
        """
        dummies = count - len(names)
        title = "+".join(names) + (f"+{dummies} dummies" if dummies else "")
        return cls(tuple(names), shape, rows, count, mesh, decay, (*names, *(None,) * dummies), title)

    def transposed(self) -> Stack:
        """Return a copy that describes the same batch of matrices, each transposed. The matrices must be unsharded."""
        assert self.rows == self.shape[0]
        flipped = replace(self, turned=not self.turned, inputs_first=not self.inputs_first)
        return replace(flipped, shape=self.shape[::-1], rows=self.shape[1])

    @property
    def fans(self) -> tuple[int, int]:
        """The numbers of outputs and inputs of one matrix. Use these, not ``shape``, to scale an update."""
        m, n = self.shape
        return (n, m) if self.inputs_first else (m, n)

    @property
    def local_numel(self) -> int:
        """Number of elements in one worker's shard of the stacked parameters, including all zero padding."""
        return self.count * self.rows * math.prod(self.shape[1:]) // self._slices

    def counter(self, x: Tensor) -> Tensor:
        """Return a new optimizer step counter, set to zero. The counter is normally a scalar.

        If unused parameters can skip steps, it has one element per parameter and broadcasts against the weights ``x``.
        """
        if not self.skips:
            return torch.zeros((), dtype=torch.float64)
        lead = x.ndim - 1 - len(self.shape)
        return x.new_zeros((*(1,) * lead, self.count, *(1,) * len(self.shape)), dtype=torch.float64)

    @property
    def padding(self) -> float:
        """The fraction of the stacked tensors that are padding: 0.25 for 3 parameters and 1 extra all-zero tensor."""
        return self.keys.count(None) / len(self.keys)

    def per_matrix(self, like: Tensor, worker: Worker, make: Callable[[str], Tensor]) -> Tensor:
        """Build per-matrix optimizer state: call ``make(name)`` for each weight matrix, and stack the tensors.

        Seeding ``make`` by name gives the same random state at any world size. The result's batch dimensions broadcast
        against those of ``like``, ``[..., matrices, rows, cols]``. Extra matrices that only pad the batch get zeros. If
        ranks hold different matrices (e.g. experts), the result covers only the matrices of ``worker``.
        """
        values = ((index, make(key)) for index, key in enumerate(self.keys) if key is not None)
        position, first = next(values)
        stacked = like.new_zeros((len(self.keys), *first.shape))
        # Meta tensors have no values, so one matrix represents all of them.
        for index, value in () if like.is_meta else chain([(position, first)], values):
            stacked[index] = value
        stacked = stacked.reshape((1,) * (like.ndim - 3) + stacked.shape)
        return worker.dealt(stacked, -1 - first.ndim)


def split_like(stacked: Tensor, shards: Sequence[Tensor]) -> list[Tensor]:
    """Return a view of ``stacked`` for each of ``shards``, which are single entries or equally long runs of entries."""
    views = stacked.unbind() if stacked.ndim > shards[0].ndim else stacked.split(len(shards[0]))
    return list(views[: len(shards)])
