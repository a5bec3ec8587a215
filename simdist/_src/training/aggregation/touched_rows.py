"""Lossless averaging of an embedding's gradient, which is zero in the rows of all tokens that a step did not see."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveFraction
from simdist._src.training.aggregation.aggregation import Aggregation
from simdist._src.training.aggregation.compression import Compression, ReductionContext, compressions
from simdist._src.training.aggregation.context import EmptyState
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.config import CodecName, get_cached_codec
from simdist._src.worker.exchange import encoded
from simdist._src.worker.exchange.encoded_mean import average_encoded


@compressions.register("touched_rows")
class TouchedRows(Compression):
    """Lossless for untied embeddings: averages only the rows in which some replica's gradient is not zero.

    The replicas all-gather one bit per row, and then all-reduce the union of their rows. It applies to parameters with
    the role ``embedding``. A tied head touches every row, so that nothing is saved.

    Paper: None.

    Bytes: For a shard of v rows, of which n replicas together touch k, each sends ``(n - 1) ceil(v / 8)`` bytes and an
    all-reduce of ``max(1, k)`` rows.

    Checked against: The dense all-reduce, bitwise (``tests/training/aggregation/test_touched_rows.py``).

    Attributes:
        codec: the encoding of the rows, without error feedback. Null uses ``wire.grads``.
        expected_share: the share k / v that `simdist plan` assumes for an untied embedding. Null estimates it from the
            tokens per step by Zipf's law. Runs count the rows really sent.
    """

    name: str = "touched_rows"
    codec: CodecName | None = None
    expected_share: PositiveFraction | None = None

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)

    def select_for_parameter(self, name: str, role: str) -> Aggregation | None:
        return super().select_for_parameter(name, role) if role == "embedding" else None

    def takes(self, shape: tuple[int, ...]) -> bool:
        return len(shape) > 1

    def init(self, link: ReductionContext, x: Tensor) -> EmptyState:
        return EmptyState()

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, Any]:
        table = x.flatten(1 - len(link.shape))
        indices = await _find_union(table, link)
        rows = table.index_select(-2, indices).flatten(-2)
        if self.codec is None:
            mean = await link.axis.mean(rows)
        else:
            mean, _ = await average_encoded(get_cached_codec(self.codec), rows, replace(link, real=None))
        dense = mean.new_zeros(*mean.shape[:-1], *table.shape[-2:])
        dense.index_copy_(-2, indices, mean.unflatten(-1, (len(indices), -1)))
        return link.shaped(dense.flatten(-2)), state


async def _find_union(table: Tensor, link: ReductionContext) -> Tensor:
    """Return the indices of the rows of ``table`` [..., rows, columns] that are nonzero on any replica."""
    rows = table.shape[-2]
    bitmap = pack((table != 0).any(-1).to(torch.int32), 1)
    bitmaps = await encoded(link.axis, "bitmap").all_gather(bitmap.unsqueeze(-2), -2, part="rows", wire="packed")
    if table.is_meta:
        return table.new_empty(math.ceil(link._row_share * rows), dtype=torch.int64)
    indices = unpack(bitmaps, 1, rows).reshape(-1, rows).any(0).nonzero().flatten()
    # An untouched shard sends a row of zeros, so that all shards issue the same collectives.
    return indices if len(indices) else indices.new_zeros(1)
