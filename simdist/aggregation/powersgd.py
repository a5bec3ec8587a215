"""PowerSGD (arXiv 1905.13727; epfml/powersgd): low-rank gradients by one power step, with error feedback (card 8)."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.aggregation.compression import Compression, Link, compressions
from simdist.compute_types import format_of
from simdist.linalg.costs import householder_qr
from simdist.linalg.orthonormalize import orthonormalize
from simdist.program.random import normal
from simdist.program.rank_collapse import report_rank_loss
from simdist.settings import NaturalInt, PositiveFloat, PositiveInt


class Factors(NamedTuple):
    """What was not sent, and the last factors.

    Attributes:
        error: m x n, differs between workers.
        left: P, m x r, the same on all members; empty unless the sides alternate.
        right: Q, n x r, the same on all members.
        step: how many means were taken.
    """

    error: Tensor
    left: Tensor
    right: Tensor
    step: Tensor


@compressions.register("powersgd")
class PowerSGD(Compression):
    """PowerSGD (arXiv 1905.13727): rank-r factors of gradient plus error, averaged by two all-reduces.

    ``D = G + e``; ``P = orth(mean D Q)``; ``Q = mean D^T P``; ``P Q^T`` stands for the gradient; ``e = D - P Q^T``.
    Matrices m x n of this worker's rows (more dimensions: all but the first are joined). Sent per worker on a ring,
    w members: ``2 (w - 1)/w (m + n) r b`` with b the bytes of ``wire.factors``. Only mean factors matter, so all
    members see the same, rounded or not; e remembers what the rounding lost as well.

    Vectors, and matrices for which the factors save too little (``min_rate``; a rank beyond the sides among them), are
    averaged as usual.

    Over ``shards`` the method is not the paper's: P and Q of the whole matrix are all-reduced in place of the
    reduce-scatter, and each worker keeps an error buffer of the whole matrix, which defeats sharding its memory.

    Attributes:
        rank: columns of the factors, r.
        start: steps before compression begins; until then gradients are averaged as usual. 0 is the paper's algorithm,
            and what a plan or a short run is to show; for long training PyTorch's hook waits 1000 steps, epfml 100.
        min_rate: matrices are compressed where ``mn > min_rate (m + n) r``, as PyTorch's hook decides; with
            ``alternate`` where ``mn > min_rate (m + n) r / 2``, as epfml does for half the bytes.
        alternate: one factor per step, the sides in turn, half the bytes (epfml's later form, whose workers subtract
            their own P Q_i^T in place of the mean one: the same means, and errors that differ by less).
        error_feedback: off: e is dropped.
        warm_start: off: Q begins anew from a Gaussian in every step.
    """

    name: str = "powersgd"
    rank: PositiveInt = 1
    start: NaturalInt = 0
    min_rate: PositiveFloat = 2.0
    alternate: bool = False
    error_feedback: bool = True
    warm_start: bool = True

    def takes(self, shape: tuple[int, ...]) -> bool:
        if len(shape) < 2:
            return False
        m, n = shape[0], math.prod(shape[1:])
        sent = (m + n) * self.rank / (2 if self.alternate else 1)
        return self.rank <= min(m, n) and m * n > self.min_rate * sent

    def init(self, link: Link, x: Tensor) -> Factors:
        matrix = _matrix(x, link)
        alike = link.worker.ops.alike
        if self.alternate:
            left, right = self._draw(link, matrix, -2), alike(matrix.new_zeros(matrix.shape[-1], self.rank))
        else:
            left, right = alike(matrix.new_zeros(0, self.rank)), self._draw(link, matrix, -1)
        return Factors(matrix.clone(), left, right, torch.zeros((), dtype=torch.int64))

    def _draw(self, link: Link, matrix: Tensor, side: int, step: int | None = None) -> Tensor:
        """Draw the factor of a side, the same on all members; it has nothing in padding rows."""
        drawn = normal((matrix.shape[side], self.rank), link.worker.seed, f"powersgd/{link.name}", step=step)
        factor: Tensor = link.worker.ops.alike(drawn.to(matrix))
        if side == -2 and link.real is not None:
            factor = torch.where(_matrix(link.shaped(link.real), link).any(-1, keepdim=True), factor, 0)
        return factor

    async def mean(self, x: Tensor, state: Any, link: Link) -> tuple[Tensor, Factors]:
        matrix, step = _matrix(x, link), state.step + 1
        if int(step) <= self.start:
            return await _plain_mean(x, link), state._replace(step=step)
        target = matrix + state.error if self.error_feedback else matrix
        await self._book(target, int(step) - self.start, link)
        left, right = await self._factors(target, state, int(step) - self.start, link)
        directions = ((left != 0).any(-2) & (right != 0).any(-2)).sum(-1, keepdim=True)
        nonzero = (matrix.amax((-2, -1)) > 0) | (matrix.amin((-2, -1)) < 0)
        report_rank_loss(link.worker, [link.name], int(step), directions, self.rank, nonzero.unsqueeze(-1))
        approximation = left @ right.mT
        if link.real is not None:
            # a P of deficient rank is completed by directions that may point into padding rows
            approximation = torch.where(_matrix(link.shaped(link.real), link), approximation, 0)
        error = target - approximation if self.error_feedback else state.error
        result = approximation
        if link.scatter:
            result = link.axis.share(approximation.unflatten(-2, (link.axis.size, -1)), -3).squeeze(-3)
        kept = _kept(left, state.left) if self.alternate else state.left
        state = Factors(error, kept, _kept(right, state.right), step)
        return result.reshape(*result.shape[:-2], *link.shape), state

    async def _book(self, target: Tensor, step: int, link: Link) -> None:
        """Let the worker compute a step of compression."""
        (m, n), rank, width = target.shape[-2:], self.rank, target.dtype.itemsize
        format = format_of(target.dtype)
        if self.error_feedback:
            # gradient and error are read and their sum written; it and its approximation are read, the error written
            await link.passes(self.name, target, 6.0, 2)
        # D Q, D^T P and P Q^T, or one of the first two: each reads or writes all numbers
        products = 2 if self.alternate else 3
        moved = products * (m * n + (m + n) * rank) * width
        await link.compute(self.name, products * 2.0 * m * n * rank, moved, products, "products", format)
        qr = householder_qr(n if self.alternate and step % 2 == 0 else m, rank)
        await link.compute(self.name, qr.flops, qr.numbers * width, qr.kernels, "factorisation", format)

    async def _factors(self, target: Tensor, state: Factors, step: int, link: Link) -> tuple[Tensor, Tensor]:
        axis = link.axis
        by_left = self.alternate and step % 2 == 1
        known = state.left if by_left else state.right
        if not self.warm_start:
            known = self._draw(link, target, -2 if by_left else -1, step)
        if by_left:
            left = orthonormalize(known)
        elif self.alternate:
            right = orthonormalize(known)
            return await axis.mean(target @ right, part="P", wire="factors"), right
        else:
            left = orthonormalize(await axis.mean(target @ _moderate(known), part="P", wire="factors"))
        return left, await axis.mean(target.mT @ left, part="Q", wire="factors")

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        return {"error": state.error.flatten(-2)} if self.error_feedback else {}


def _moderate(q: Tensor) -> Tensor:
    """Scale each Q by a power of two, to numbers of about 1: only its span matters, and D Q must not overflow.

    Q is as large as the gradients, and D Q as large as their square.
    """
    exponent = q.abs().amax((-2, -1), keepdim=True).frexp().exponent
    # ldexp multiplies by a float32
    return torch.ldexp(q, -exponent.clamp(-126, 126))


def _kept(new: Tensor, old: Tensor) -> Tensor:
    """Return the new factor, with old columns where new ones are zero: from zero, no power step finds back.

    So one step of zero gradients does not end a run's communication.
    """
    return torch.where((new != 0).any(-2, keepdim=True), new, old)


def _matrix(x: Tensor, link: Link) -> Tensor:
    """View a gradient as one matrix; scattered slices are the rows of the whole one."""
    rows = x.flatten(-len(link.shape) + 1) if len(link.shape) > 2 else x
    return rows.flatten(-3, -2) if link.scatter else rows


async def _plain_mean(x: Tensor, link: Link) -> Tensor:
    if not link.scatter:
        mean: Tensor = await link.axis.mean(x)
        return mean
    dim = -link.dims
    scattered: Tensor = await link.axis.reduce_scatter(x, dim, mean=True)
    return scattered.squeeze(dim)
