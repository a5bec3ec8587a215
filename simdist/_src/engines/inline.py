"""Simulated workers for the ``inline`` (reference) engine, which runs each one as a coroutine with its own tensors."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from copy import copy
from typing import Any, TypeVar

from torch import Tensor

from simdist._src.engines.block_memory import BlockMemory
from simdist._src.engines.collective_ops import select_chunk
from simdist._src.engines.forward_backward import compute_gradients, evaluate_batches
from simdist._src.worker.program import Axis, Mesh, MeshShape, Worker
from simdist._src.worker.program.objective import Objective, Params, ValidationFn
from simdist._src.worker.program.requests import AllGather, Reduce, ReduceScatter
from simdist._src.worker.program.worker_ops import EagerGradients, SingleWorkerOps, UsageHint

T = TypeVar("T")


class InlineOps(SingleWorkerOps):
    """Gradient computation and validation for the simulated worker with rank ``index`` and world size ``count``.

    ``memory``, if given, lets the workers of a process share one copy of the gathered parameters and gradient sums.
    """

    def __init__(self, index: int, count: int, memory: BlockMemory | None = None) -> None:
        self.index = index
        self.count = count
        self._memory = memory
        self._evaluation_share = index, count

    def apply_shared(self, function: Callable[[Tensor], T], x: Tensor) -> T:
        return function(x) if self._memory is None else self._memory.apply_once(function, x)

    def start_reduction(self, x: Any, use: UsageHint, key: Hashable, owned: bool = False) -> Any:
        if self._memory is None or not isinstance(use, (Reduce, ReduceScatter)):
            return x
        return self._memory.add_summand(x, use, key, self.index, owned)

    def find_partial_sum(self, use: UsageHint, key: Hashable) -> Tensor | None:
        if self._memory is None or not isinstance(use, (Reduce, ReduceScatter)):
            return None
        return self._memory.find_partial_sum(use, key, self.index)

    def join_parts(self, parts: Sequence[Tensor], use: AllGather) -> Any:
        return None if self._memory is None else self._memory.join_parts(parts, use)

    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        return make(self.index)

    def gradients(self, objective: Objective, params: Params, buffers: Params) -> EagerGradients:
        return EagerGradients(*compute_gradients(objective, params, buffers, self.index))

    def evaluate(self, judge: ValidationFn, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        rank, count = self._evaluation_share
        return evaluate_batches(judge, params, buffers, batches, range(rank, len(batches), count))

    def split_evaluation(self, rank: int, count: int) -> InlineOps:
        ops = copy(self)
        ops._evaluation_share = rank, count
        return ops

    def renumber(self, index: int, count: int) -> InlineOps:
        ops = self.split_evaluation(index, count)
        ops.index = index
        ops.count = count
        return ops

    def alone(self) -> InlineOps:
        return InlineOps(0, 1)

    def with_batches_of(self, index: int) -> InlineOps:
        return InlineOps(index, self.count)


def inline_worker(mesh: MeshShape, index: int, seed: int, memory: BlockMemory | None = None) -> Worker:
    """Create the ``Worker`` object, with its process groups, for the simulated global rank ``index`` on ``mesh``.

    ``memory``, if given, lets the workers of a process share one copy of the gathered parameters and gradient sums.
    """

    def axis(name: str) -> Axis:
        size = mesh.size(name)
        rank = mesh.place(name, index)
        return Axis(name, size, rank, lambda x, dim: select_chunk(x, dim, rank, size))

    axes = Mesh(axis("replicas"), axis("shards"), axis("workers"))
    return Worker(index, mesh.workers, axes, seed, InlineOps(index, mesh.workers, memory))
