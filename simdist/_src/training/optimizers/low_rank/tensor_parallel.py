"""The collectives and work of Dion's power iteration under FSDP with tensor parallelism (arXiv 2504.05295), for plans.

A worker has an ``m/F x n/T`` block of each matrix and an ``m/F x r/T`` block of the basis V, for F shards and T slices.
In the notation of :mod:`simdist._src.training.optimizers.low_rank.power_iteration`, it sends these elements per matrix:

- Shards: sum P, ``2 ring(F) n/T r``, plus the right factor's communication.
- Tensor: all-gather V and sum W, ``3 ring(T) m/F r``. Orthonormalizing P adds ``4 ring(T) r^2`` by default,
  ``ring(T) (k + 3 r) r`` for ``rcqr`` with a sketch of k rows, ``2 ring(T) r^2`` for ``cqr``, and ``2 ring(T) n/T r``
  for ``householder``.
- R replicas that exchange factors: ``2 ring(R) (m + n) r / (F T)``, because they average between the two halves of each
  sum. microsoft/dion averages the finished sums, which takes ``2 ring(R) (m/F + n/T) r``.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from simdist._src.training.optimizers.low_rank.factor_exchange import FactorExchange, FactorExchangeSettings
from simdist._src.training.optimizers.low_rank.left_factor import LeftFactorName, make_left_factor
from simdist._src.training.optimizers.low_rank.right_factor import (
    RIGHT_FACTORS,
    ExactFactorMethod,
    FactorContext,
    RightFactorSettings,
)
from simdist._src.training.optimizers.low_rank.sharded_qr import StackLayout, to_statistic_dtype
from simdist._src.training.optimizers.low_rank.variant import LowRankVariant
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.stack import Stack
from simdist._src.training.optimizers.tensor_slices import TensorForm
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.exchange.partial_sums import average_partial_sums
from simdist._src.worker.linalg.sketched_qr import sketch_rows
from simdist._src.worker.linalg.zero_padding import pad_batch
from simdist._src.worker.program import Axis, MeshShape, Worker


class LowRankRule(Protocol):
    """The part of :class:`~.power_iteration.LowRankOptimizer` that determines a step's requests."""

    @property
    def _left_method(self) -> LeftFactorName: ...
    @property
    def cqr_warmup(self) -> int: ...
    @property
    def encodes_factors(self) -> bool: ...
    def plan(self) -> LowRankVariant: ...
    def low_rank(self, shape: tuple[int, ...]) -> int: ...
    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool: ...
    def multiplies_in(self, x: Tensor) -> torch.dtype: ...
    def _should_average_buffers(self, stack: Stack, state: Any) -> bool: ...


def select_form(choice: RightFactorSettings) -> TensorForm:
    """Return ``factors``, unless the right factor needs the whole momentum."""
    return "owners" if isinstance(RIGHT_FACTORS[choice.right_factor], ExactFactorMethod) else "factors"


async def simulate_step(
    rule: LowRankRule, stack: Stack, x: Tensor, grad: Tensor, state: Any, worker: Worker
) -> tuple[Tensor, Any]:
    """Run the operators and collectives of a step on the meta tensor ``x`` [matrices, m/F, n/T]."""
    tensor = Axis.from_rank("tensor", stack._slices, 0, worker.mesh.workers.label)
    replicas = (worker if rule.syncs_replicas(stack.shape, stack.mesh) else worker.within("shards")).mesh.replicas
    rank = rule.low_rank(stack.shape)
    dtype = rule.multiplies_in(x)
    step = int(state.step)
    slices = StackAxis(tensor, len(stack.names), stack.count, worker)
    count = (StackAxis.over_replicas(stack, worker) if replicas.size > 1 else slices).sent

    async def average(term: Tensor, axis: Axis, part: str) -> Tensor:
        async def encode(chunk: Tensor) -> Tensor:
            messages = -(-count // axis.size)
            factor = chunk.new_empty(messages, -(-chunk.numel() // messages), 1)
            await FactorExchange(cast("FactorExchangeSettings", rule), stack, worker, step, rank).send(part, factor)
            return chunk

        is_encoded = rule.encodes_factors and replicas.size > 1
        inner, outer = (StackAxis(mesh_axis, len(stack.names), count, worker).axis for mesh_axis in (axis, replicas))
        mean = await average_partial_sums(term[:count], 3, [inner], outer, part, encode if is_encoded else None)
        return pad_batch(mean, -3, stack.count)

    def multiply(a: Tensor, b: Tensor) -> Tensor:
        with time_matmuls_as(dtype):
            return a @ b

    basis = (await slices.gather_rows(state.basis.to(x.dtype).mT, "V")).mT[..., :rank]
    m = grad + state.buffer.to(x.dtype)
    p = await average(multiply(m.mT, basis), worker.mesh.shards, "P")
    # Dividing the tall products by rows costs as much as dividing them by matrices.
    owned = -(-stack.count // tensor.size)
    make_left_factor(
        p[:1, :1].expand(owned, stack.shape[1], rank), rule._left_method, worker.seed, step, rule.cqr_warmup
    )
    await _simulate_left_factor(rule, p, step, slices)
    w = mean = await average(multiply(m, p), tensor, "W")

    choice = rule.plan().right
    if choice.orthonormalization == "all_to_all":  # each shard must own equally many matrices
        w = basis = w[:1].expand(slices.sent + -slices.sent % stack.mesh.shards, stack.rows, rank)
    context = FactorContext(choice, StackLayout(stack.shape[0], stack.shape[1], len(w), worker, len(stack.names)))
    right = RIGHT_FACTORS[choice.right_factor]
    await right.apply(w, basis, context)
    if rule._should_average_buffers(stack, state):
        await StackAxis.over_replicas(stack, worker).mean(x, "buffer")
    residual = (m - multiply(mean, p.mT)).to(state.buffer.dtype)
    return x - multiply(mean, p.mT), state._replace(buffer=residual, step=state.step + 1)


async def _simulate_left_factor(rule: LowRankRule, p: Tensor, step: int, tensor: StackAxis) -> None:
    """Issue the collectives that orthonormalize ``p`` [matrices, n/T, r]. Each small factorization has one owner."""
    count, rows, rank = p.shape
    if rule._left_method == "auto":
        heights = [("gram", rank)] * 2
    elif rule._left_method == "householder" or rows * tensor.axis.size <= rank:
        await tensor.return_from_owners(await tensor.send_to_owners(p, "P"), "P")
        return
    elif rule._left_method == "rcqr" or step < rule.cqr_warmup:
        heights = [("sketch", sketch_rows(rank)), ("gram", rank)]
    else:
        heights = [("gram", rank)]
    for part, height in heights:
        terms = to_statistic_dtype(p.new_empty(count, height, rank), like=p)
        owned = await tensor.reduce_to_owners(partial(lambda x, select: select(x), terms), part, "statistics")
        await tensor.gather_from_owners(owned[..., :rank, :], part, "statistics")
