"""Compressed (e.g. int4) averaging of Dion's low-rank factors P and W over replicas, with error feedback.

Replica i approximates M_i, its gradient plus its error-feedback residual R_i, as ``W U^T``. This takes two averages:

- ``P_i = M_i^T V`` is averaged and orthonormalized to give U; V is the previous step's rank-r basis. Compression error
  here needs no correction: all replicas get the same U, and whatever U misses stays in R_i.
- ``W_i = M_i U`` is averaged to give W. Compression error here would be lost, so each replica subtracts only what it
  really sent: ``R_i <- keep M_i - clear S_i U^T``. S_i is W_i after encoding and decoding, and W is the mean of the
  S_i.

The scalar ``keep`` decays the residual, and ``clear`` scales what is subtracted. With ``keep = 1``, compression error
is only delayed, never lost: the mean residual is the sum of all gradients minus ``clear`` times the sum of all
``W U^T``.

A separate residual for W would count the error twice. Subtracting W in place of S_i would let the residuals drift apart
and the compression error grow throughout training. Compression inside the collective (``wire.factors``) has this flaw.

For an m x n matrix, each of F FSDP ranks sends ``ceil(m / F) r`` elements of W, and one of them sends all ``n r`` of P.
If the number of same-shape matrices is not a multiple of F, each rank sends ``ceil(n r / F)`` elements of P instead.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Self

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import Settings
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.stack import Stack
from simdist._src.worker.codecs.config import CodecName, get_cached_codec, warn_if_residual_diverges
from simdist._src.worker.exchange import Channel, MeanChannel
from simdist._src.worker.exchange.encoded_mean import average_each
from simdist._src.worker.linalg.zero_padding import pad_batch
from simdist._src.worker.program import Worker


class FactorExchangeSettings(Settings):
    """Settings for compressing the two factors of a low-rank (Dion) update when data-parallel replicas average them.

    Attributes:
        factor_codec: codec for the factors between replicas, such as ``int4``. Each factor of each matrix is encoded as
            one message in column-major order, and every replica orthonormalizes the decoded mean itself. Null leaves
            the encoding to the run-wide setting ``wire.factors``, which always applies within an FSDP group.
        factor_feedback: whether the error of ``factor_codec`` stays in the optimizer's error-feedback residual, to be
            sent later. This needs no additional state. With any ``factor_codec``, a replica subtracts its own low-rank
            approximation from its residual, never the replicas' mean approximation.
    """

    factor_codec: CodecName | None = None
    factor_feedback: bool = True

    @model_validator(mode="after")
    def _check_feedback(self) -> Self:
        if self.factor_codec is not None and self.factor_feedback:
            warn_if_residual_diverges(self.factor_codec)
        return self

    @property
    def has_own_exchange(self) -> bool:
        """Whether a subclass replaces how replicas average the low-rank factors (:meth:`exchange_factor`)."""
        return type(self).exchange_factor is not FactorExchangeSettings.exchange_factor

    @property
    def encodes_factors(self) -> bool:
        return self.factor_codec is not None or self.has_own_exchange

    async def exchange_factor(self, stack: Stack, part: str, factor: Tensor, channel: Channel) -> tuple[Tensor, Tensor]:
        """Average a low-rank factor over the replicas (``channel.axis``). Override this to send it in your own way.

        Args:
            stack: the names and shape of the weight matrices that are updated as one batch.
            part: ``"P"`` or ``"W"``. Dion approximates the momentum M as ``W U^T``. It first averages ``P = M^T V``,
                where V is the previous step's normalized W. It orthonormalizes P to get U, then averages ``W = M U``.
            factor: this replica's value, ``[..., matrices, rows, rank]``. Each FSDP rank has some rows of every matrix.
                For P, each rank has whole matrices instead if the matrix count is a multiple of the FSDP group size.

        Returns: The mean, bitwise equal on all replicas, and this replica's contribution to it after any lossy
        encoding. For W, the difference between ``factor`` and that contribution stays in the error-feedback residual.
        """
        if self.factor_codec is None:
            return await channel.axis.mean(factor), factor
        codec = get_cached_codec(self.factor_codec)
        count = factor.shape[-3]
        # Padding matrices arrive only with ``mesh.send_padding``. Skip them, unless the shards divide the matrices,
        # because all shards must then send equally many.
        filled = len(stack.names) if count == stack.count else count
        # Matrices and columns differ so much in magnitude that a shared scale would round the small ones to zero.
        mean, sent = await average_each(codec, factor.mT.narrow(-3, 0, filled).flatten(-2), channel)
        return _join_messages(mean, factor), _join_messages(sent, factor)


@dataclass(frozen=True)
class FactorExchange:
    """Averages Dion's low-rank factors over data-parallel replicas in compressed form, for one optimizer step.

    ``stack`` describes the batch of weight matrices. ``rank`` is the factors' rank, or a tensor with one per matrix.
    """

    settings: FactorExchangeSettings
    stack: Stack
    worker: Worker
    step: int
    rank: int | Tensor

    @property
    def needs_columns(self) -> bool:
        """Whether the factors must keep their ``[rows, columns]`` shape, which user-defined averaging code expects."""
        return self.settings.has_own_exchange

    async def send(self, part: str, factor: Tensor) -> tuple[Tensor, Tensor]:
        """Return the replicas' mean of a Dion low-rank ``factor``, and this replica's ``factor`` after lossy encoding.

        ``part`` is ``P`` for the left factor before orthonormalization, or ``W`` for the right factor.
        """
        label = self.worker.mesh.workers.label
        named = self.worker.labelled(label.purpose, f"{label.tensor}:{part}", "factors", method=label.method)
        # The codec skips the padding of a whole stack even with ``mesh.send_padding``.
        is_skipped = self.settings.factor_codec is not None and factor.shape[-3] == self.stack.count
        replicas = named.mesh.replicas if is_skipped else StackAxis.over_replicas(self.stack, named).axis
        channel = MeanChannel(replicas, named, f"{label.purpose}/{self.stack.names[0]}:{part}", self.step)
        return await self.settings.exchange_factor(self.stack, part, factor, channel)

    async def average_right(self, w: Tensor) -> tuple[Tensor, Tensor]:
        """Average the right factor ``w`` of a low-rank update over replicas, sending it encoded.

        Returns the mean and ``decode(encode(w))``. If error feedback for the codec is off, returns the mean and ``w``.
        """
        results = await self.send("W", w.narrow(-3, 0, StackAxis.over_replicas(self.stack, self.worker).sent))
        mean, sent = (self.clear_padding("W", pad_batch(x, -3, self.stack.count)) for x in results)
        return mean, sent if self.settings.factor_feedback else w

    def clear_padding(self, part: str, factor: Tensor) -> Tensor:
        """Reset the padding of a low-rank ``factor`` to zero, since lossy compression can make it nonzero.

        Padding means extra matrices that fill up the batch, FSDP's extra rows, and columns beyond a matrix's rank.
        ``part`` is ``P`` (each worker has some whole matrices) or ``W`` (each worker has some rows of every matrix).
        """
        if factor.is_meta:
            return factor
        stack = self.stack
        shards = self.worker.mesh.shards
        if None not in stack.keys and shards.size * stack.rows == stack.shape[0] and isinstance(self.rank, int):
            return factor.contiguous()
        real = _mark_real_matrices(stack.keys, factor.device)
        real = self.worker.dealt(real.reshape(*(1,) * (factor.ndim - 3), -1, 1, 1), -3)
        if isinstance(self.rank, Tensor):
            real = real & (torch.arange(factor.shape[-1], device=factor.device) < self.rank[..., None, None])
        if part == "P":
            real = StackAxis.over_shards(stack, self.worker).select_owned(real)
        else:
            rows = torch.arange(shards.size * stack.rows, device=factor.device).reshape(1, -1, 1) < stack.shape[0]
            real = real & shards.share(self.worker.ops.alike(rows), -2)
        return torch.where(real, factor, 0).contiguous()


def _join_messages(messages: Tensor, like: Tensor) -> Tensor:
    """Unflatten k factors ``[..., k, rank * rows]``, and append zero matrices to reach the shape of ``like``."""
    count, rows, rank = like.shape[-3:]
    return pad_batch(messages.unflatten(-1, (rank, rows)).mT, -3, count)


@lru_cache(maxsize=256)
def _mark_real_matrices(keys: tuple[str | None, ...], device: torch.device) -> Tensor:
    """Return a bool tensor that is True for each parameter name in ``keys`` and False for each None (padding)."""
    return torch.tensor([key is not None for key in keys], device=device)
