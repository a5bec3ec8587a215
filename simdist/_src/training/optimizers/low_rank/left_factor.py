"""Computes Dion's orthonormal factor U by a QR of ``P = momentum^T @ V``; V is the previous step's right factor.

All methods give the same columns up to signs, which cancel in the update. The default is the right factor's kernel.

The matrices are divided among the ranks, and the rank that orthonormalizes a matrix's P is its *owner*. If replicas
average P instead of the gradient, their links carry equal loads even if the owners have unequally many matrices:

- With sharding, each shard averages one slice of every P, and an all-to-all over shards moves the slices to the owners.
- Without sharding, leftover matrices (2 of 10, with 4 replicas) are all-reduced, and every replica runs their QR. Two
  replicas that swap whole tensors (``mesh.one_hop``) treat all matrices as leftovers, saving the all-gather of U.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.low_rank.factor_exchange import FactorExchange
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.counting.counter import time_matmuls_as
from simdist._src.worker.linalg.cholesky_qr import cholesky_qr
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.linalg.orthonormalize import orthonormalize
from simdist._src.worker.linalg.sketched_qr import cholesky_q, sketch_rows, sketched_qr
from simdist._src.worker.linalg.zero_padding import pad_batch, round_up, skip_placeholder
from simdist._src.worker.program import Worker
from simdist._src.worker.program.concurrency import together_in_exchanges
from simdist._src.worker.program.random import normal

LeftFactorName = Literal["auto", "householder", "rcqr", "cqr"]


def make_left_factor(p: Tensor, name: LeftFactorName, seed: int, step: int, warmup: int) -> Tensor:
    """Return an orthonormal basis for the columns of each n x r matrix in ``p``; zero matrices stay zero.

    ``name`` selects the method. ``auto`` is :func:`simdist._src.worker.linalg.cholesky_qr.cholesky_qr`, and
    ``householder`` is plain QR. The other two are microsoft/dion's. ``rcqr`` (randomized Cholesky QR) sketches every
    matrix with the same Gaussian, resampled at each step from an RNG stream that all workers share. It reduces to plain
    QR if n <= r. ``cqr`` uses RCQR for the first ``warmup`` steps and Cholesky QR afterward, falling back to RCQR for
    matrices on which Cholesky fails. If RCQR fails too, e.g. on dependent columns, Householder QR is used (the
    reference implementation replaces NaNs with zeros instead).
    """
    if name == "auto":
        return cholesky_qr(p)
    n, r = p.shape[-2:]
    if name == "householder" or n <= r:
        return orthonormalize(p)
    direct = cholesky_q(p) if name == "cqr" and step >= warmup else None
    if direct is not None and decide(direct[1].all(), planned=True):
        return direct[0]
    k = sketch_rows(r)
    q, ok = sketched_qr(p, normal((k, n), seed, "left factor", step=step) / math.sqrt(k))
    if direct is not None:
        q, ok = torch.where(direct[1], direct[0], q), direct[1] | ok
    # Only owners see P, so workers can branch differently. That is safe: no value or message depends on the branch.
    return q if decide(ok.all(), planned=True) else torch.where(ok, q, orthonormalize(p))


async def orthonormalize_product(
    stack: Stack, m: Tensor, v: Tensor, worker: Worker, orth: Callable[[Tensor], Tensor], *, average: bool
) -> Tensor:
    """Return ``orth(M^T V)``, ``[matrices, n, r]``, for row-sharded M and V, with the messages of Dion.

    The product is reduce-scattered, so that each matrix is orthonormalized by one shard, or without shards by one
    replica. The results are all-gathered.

    Args:
        m: this worker's rows of M, ``[matrices, rows, n]``.
        v: its rows of V, ``[matrices, rows, r]``.
        orth: maps a batch of matrices ``[..., n, r]`` to one of the same shape, and zeros to zeros.
        average: whether M differs between replicas, so that they average the product first.
    """
    return await compute_left_factor(stack, PartialProduct(worker, m, v, m.dtype), orth, average)


async def compute_left_factor(
    stack: Stack,
    term: PartialProduct,
    orth: Callable[[Tensor], Tensor],
    compressed: bool,
    exchange: FactorExchange | None = None,
) -> Tensor:
    """Return the orthonormal left factor of a Dion update, ``U = orth(M^T V)``, of shape ``[..., matrices, n, r]``.

    ``compressed`` means that replicas average the small ``M^T V`` instead of the gradient. ``exchange`` adds a lossy
    encoding to this average. Every replica then computes the QR itself, because an encoded U would not be orthonormal.
    """
    worker = term.worker
    orthonormalize_owned = partial(skip_placeholder, orth)
    # Step 3: each owner orthonormalizes its matrices, then U is all-gathered over the owners.
    if worker.mesh.shards.size > 1:
        p = await _reduce_to_shards(stack, term, compressed, exchange)
        return await StackAxis.over_shards(stack, worker).gather_from_owners(orthonormalize_owned(p), "P")
    replicas = StackAxis.over_replicas(stack, worker)
    count = replicas.sent
    if exchange is not None:
        p, _ = await exchange.send("P", term.compute().narrow(-3, 0, count))
        p = exchange.clear_padding("P", pad_batch(p, -3, stack.count)).narrow(-3, 0, count)
        u = orthonormalize_owned(p)
    elif compressed:
        u = await _average_among_replicas(term, replicas, orthonormalize_owned)
    else:
        return await replicas.gather_from_owners(orthonormalize_owned(replicas.select_owned(term.compute())), "P")
    u = pad_batch(u, -3, stack.count)
    # Matmuls round by the layout, which must not depend on whether the stack is padded.
    return u.contiguous() if count % stack.mesh.owners else u


class PartialProduct(NamedTuple):
    """A lazy batched matmul ``m^T @ basis`` of this rank's rows of Dion's momentum and of the last right factor."""

    worker: Worker
    m: Tensor
    basis: Tensor
    timed_dtype: torch.dtype

    def compute(self) -> Tensor:
        return self._multiply(self.m, self.basis)

    def _multiply(self, m: Tensor, basis: Tensor) -> Tensor:
        with time_matmuls_as(self.timed_dtype):
            return m.mT @ basis

    def defer(self, arrange: Callable[[Tensor], Tensor]) -> Any:
        """Return ``arrange(self.compute())`` as a lazy input for a collective. Delaying the matmul saves memory."""
        return self.worker.ops.lazily(lambda m, basis: arrange(self._multiply(m, basis)), self.m, self.basis)


async def _reduce_to_shards(
    stack: Stack, term: PartialProduct, compressed: bool, exchange: FactorExchange | None
) -> Tensor:
    """Reduce-scatter the result of the batched matmul ``term`` over the FSDP group. Each rank gets whole matrices.

    With ``compressed``, the result is also averaged over replicas. ``exchange`` adds a lossy encoding between replicas.
    """
    mesh = term.worker.mesh
    shards = StackAxis.over_shards(stack, term.worker)
    replicas = StackAxis.over_replicas(stack, term.worker)

    async def average(p: Tensor) -> Tensor:
        if exchange is not None:
            return (await exchange.send("P", p))[0]
        mean: Tensor = await replicas.axis.mean(p, part="P") if compressed else p
        return mean

    count = replicas.sent
    if count == round_up(stack.count, mesh.shards.size) or not compressed:
        # Reduce-scatter first, so that only its owner averages each P over replicas, as in microsoft/dion.
        p = await average(await shards.reduce_to_owners(term.defer, "P"))
    else:
        keeps_columns = exchange is not None and exchange.needs_columns
        n = stack.shape[1]
        rank = term.basis.shape[-1]

        def arrange(p: Tensor) -> Tensor:
            rows = p.narrow(-3, 0, count) if keeps_columns else p.narrow(-3, 0, count).mT.flatten(-2).unsqueeze(-1)
            return pad(rows, (0, 0, 0, -rows.shape[-2] % mesh.shards.size))

        slices = await average(await mesh.shards.reduce_scatter(term.defer(arrange), dim=-2, part="P"))
        rows = await shards.send_to_owners(pad_batch(slices, -3, stack.count), "P")
        p = rows[..., :n, :] if keeps_columns else rows[..., : n * rank, 0].unflatten(-1, (rank, n)).mT
        p = skip_placeholder(Tensor.contiguous, p)
    return p if exchange is None else exchange.clear_padding("P", p)


async def _average_among_replicas(
    term: PartialProduct, group: StackAxis, orthonormalize_owned: Callable[[Tensor], Tensor]
) -> Tensor:
    """Average the matrices that the batched matmul ``term`` produces over DDP replicas, and orthonormalize each mean.

    Returns only the first ``group.sent`` matrices, since the rest are padding. Each replica calls
    ``orthonormalize_owned`` on its share of the matrices, and the results are all-gathered.
    """
    replicas = group.axis
    count = group.sent
    divided = 0 if replicas.one_hop else count - count % replicas.size
    rest = (count - divided, term.m.shape[-1], term.basis.shape[-1])

    async def divide() -> Tensor:
        terms = term.defer(lambda p: p.narrow(-3, 0, divided))
        p = await replicas.reduce_scatter(terms, dim=-3, mean=True, part="P")
        u: Tensor = await replicas.all_gather(orthonormalize_owned(p), dim=-3, part="P")
        return u

    async def average_rest() -> Tensor:
        if replicas.one_hop:
            mean: Tensor = await replicas.mean(term.defer(lambda p: p.narrow(-3, 0, count)), part="P")
            return mean
        # Split the all-reduce into a reduce-scatter and an all-gather, which run concurrently with those of divide().
        size = math.prod(rest)
        terms = term.defer(lambda p: pad(p[..., divided:count, :, :].flatten(-3), (0, -size % replicas.size)))
        slices = await replicas.reduce_scatter(terms, dim=-1, mean=True, part="P")
        flat: Tensor = await replicas.all_gather(slices, dim=-1, part="P")
        return flat[..., :size].reshape(*flat.shape[:-1], *rest)

    async def repeat() -> Tensor:
        u = orthonormalize_owned(await average_rest())
        return u.contiguous()  # the layout of an all-gathered U, so that later matmuls round identically

    if divided in (0, count):
        return await (divide() if divided else repeat())
    return torch.cat(await together_in_exchanges(divide(), repeat()), -3)
