"""Sparsifying codecs: top-k, which sends indices, and random-k, which regenerates them from a shared seed."""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable, Sequence
from typing import ClassVar, Literal, Self

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.settings import PositiveFraction, PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.topk_selection import TopKChunks, topk_indices
from simdist._src.worker.counting.counter import call_uncounted

ValueFormat = Literal["fp32", "bf16", "fp16", "fp64"]

VALUE_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16, "fp64": torch.float64}


def cast_saturating(values: Tensor, value_format: ValueFormat) -> Tensor:
    """Cast values to the dtype that is sent. In fp16, finite values saturate and infinities are preserved."""
    dtype = VALUE_DTYPES[value_format]
    if dtype == torch.float16:
        limit = torch.finfo(dtype).max
        values = torch.where(values.isinf(), values, values.clamp(-limit, limit))
    return values.to(dtype)


class SparseCodec(Codec, ABC):
    """Base class for codecs that send a subset of the elements and drop the rest.

    Attributes:
        fraction: Fraction of the elements to keep: ``ceil(fraction * length)`` per message, and at least 1.
        k: Number of elements to keep per message, as an alternative to ``fraction``. Shorter messages are kept in full.
            Each shard is a separate message, so use ``fraction`` for the same density on any mesh.
        values: The dtype in which the kept values are sent.
    """

    fraction: PositiveFraction = 0.01
    k: PositiveInt | None = None
    values: ValueFormat = "fp32"

    @model_validator(mode="after")
    def _reject_k_with_fraction(self) -> Self:
        if self.k is not None and "fraction" in self.model_fields_set:
            raise ValueError(f"got both k = {self.k} and fraction = {self.fraction}; expected one of them")
        return self

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "optional" if self.k is None and self.fraction == 1 else "needed"

    def cast_values(self, values: Tensor) -> Tensor:
        """Cast kept values to the dtype that is sent. In fp16, finite values saturate and infinities are preserved."""
        return cast_saturating(values, self.values)


@codecs.register("topk")
class TopK(SparseCodec):
    """Top-k by magnitude (1% by default), sent with indices; use with error feedback (arXiv 1809.07599, 1901.09847).

    Ties go to the lowest index, so all execution engines select the same elements. Up to rounding of the values,
    keeping k of the d elements of x leaves a squared error of at most ``(1 - k/d) ||x||^2``.

    Bytes: Each of the ``kept`` elements takes the bytes of its value plus 4 (int32) or 8 (int64) for its index. Packed
    indices take ``ceil(kept ceil(log2 chunk) / 8)`` bytes in total.

    Checked against: Its definition only (``tests/worker/codecs/test_sparse.py``).

    Attributes:
        chunk: Select independently within each chunk of this many elements; ``k`` and the indices are then per chunk.
            By default the whole message is one chunk. A shorter last chunk keeps the same fraction, rounded up.
        index: The dtype of the indices. ``packed`` uses the fewest bits that can address a chunk.
    """

    name: ClassVar[str] = "topk"
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "gather"

    chunk: PositiveInt | None = None
    index: Literal["int32", "int64", "packed"] = "int32"

    @model_validator(mode="after")
    def _within_chunk(self) -> Self:
        if self.k is not None and self.chunk is not None and self.k > self.chunk:
            raise ValueError(f"got k = {self.k} for chunks of {self.chunk}; expected at most {self.chunk}")
        return self

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        chunks = self._chunks(x.shape[-1])
        values, positions = chunks.largest(x)
        if self.index == "packed":
            return self.cast_values(values), pack(positions, chunks.position_bits)
        return self.cast_values(values), positions.to(torch.int32 if self.index == "int32" else torch.int64)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        chunks = self._chunks(length)
        values, positions = payload
        if self.index == "packed":
            positions = unpack(positions, chunks.position_bits, chunks.total)
        return chunks.scatter(values.to(dtype), positions)

    def _chunks(self, length: int) -> TopKChunks:
        return TopKChunks.of(length, self.chunk, self.fraction, self.k)


@codecs.register("randk")
class RandomK(SparseCodec):
    """Random-k (1% by default): all workers draw the same indices, so only values are sent (arXiv 1809.07599).

    The payload is the k values kept from the d elements of a message x. The codec is linear, so all-reduce and
    reduce-scatter treat the payload as a dense tensor. Indices are redrawn for every message in every step. A message
    that contains a NaN or an infinity anywhere is sent as NaN, so that divergence stays visible.

    Bytes: k elements in the dtype ``values``.

    Checked against: Its definition only (``tests/worker/codecs/test_sparse.py``).

    Attributes:
        rescale: Multiply by d/k to make the codec unbiased. The default, False, suits error feedback and gives an
            expected squared error of ``(1 - k/d) ||x||^2``.
    """

    name: ClassVar[str] = "randk"
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "sum"
    random: ClassVar[Literal["no", "own", "shared"]] = "shared"

    rescale: bool = False

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        length = x.shape[-1]
        positions = self._positions(x.shape, noise, x.device)
        values = x.gather(-1, positions)
        if self.rescale:
            values = values * (length / positions.shape[-1])
        finite = x.isfinite().all(-1, keepdim=True)
        return (self.cast_values(torch.where(finite, values, torch.nan)),)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        values = payload[0].to(dtype)
        shape = (*values.shape[:-1], length)
        return values.new_zeros(shape).scatter_(-1, self._positions(shape, noise, values.device), values)

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        # With rescaling, the squared residual grows by a factor of (1 - f) / f on average, for a kept fraction f.
        return "harmful" if self.rescale and (self.k is not None or self.fraction <= 0.5) else super().memory

    def returned(self, total: Tensor, noise: Callable[[], Noise] | None = None) -> Tensor:
        # The sum is already sparse and rescaled, so only the cast remains.
        return self.cast_values(total).to(total.dtype)

    def _kept(self, length: int) -> int:
        return TopKChunks.of(length, None, self.fraction, self.k).total

    def _positions(self, shape: Sequence[int], noise: Noise, device: torch.device) -> Tensor:
        kept = self._kept(shape[-1])
        # The top-k indices of i.i.d. uniform samples are a uniformly random subset, which a kernel draws directly.
        return call_uncounted(lambda: topk_indices(noise(shape).to(device), kept)).expand(*shape[:-1], kept)
