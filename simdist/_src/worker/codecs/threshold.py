"""The threshold sparsifier, which sends as many elements as reach a given magnitude."""

from __future__ import annotations

from typing import ClassVar, Literal, Self

import torch
from pydantic import model_validator
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.base.settings import NonNegativeFloat
from simdist._src.worker.codecs.codec import Messages, Noise, codecs
from simdist._src.worker.codecs.deterministic_sum import tree_sum
from simdist._src.worker.codecs.passthrough import to_bytes
from simdist._src.worker.codecs.sparse import VALUE_DTYPES, ValueFormat, cast_saturating
from simdist._src.worker.codecs.variable_length import VariableLengthCodec
from simdist._src.worker.counting.counter import SECTOR_BYTES

_INDEX_DTYPE = torch.int32


@codecs.register("threshold")
class Threshold(VariableLengthCodec):
    """Every element that reaches a threshold, sent with its index; use with error feedback (arXiv 2108.00951).

    Bytes: Each kept element takes the bytes of its value plus 4 for its index, so the size depends on the data
    (docs/collectives.md#variable-length-payloads). Zeros are never sent, and NaNs and infinities always are.

    Deviations: The default threshold is ``relative``; the paper's is ``absolute``.

    Checked against: A plain loop (``tests/worker/codecs/test_variable_length.py``).

    Attributes:
        absolute: A constant threshold on the magnitude, as in the paper.
        relative: The threshold as a multiple of the message's root mean square, used unless ``absolute`` is set. It is
            capped at the largest magnitude, so that something is sent. This default suits any scale and is our choice.
        values: The dtype in which the kept values are sent.
    """

    name: ClassVar[str] = "threshold"

    absolute: NonNegativeFloat | None = None
    relative: NonNegativeFloat = 2.0
    values: ValueFormat = "fp32"

    @model_validator(mode="after")
    def _reject_both_thresholds(self) -> Self:
        if self.absolute is not None and "relative" in self.model_fields_set:
            raise ValueError(
                f"got both absolute = {self.absolute} and relative = {self.relative}; expected one of them"
            )
        return self

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "optional" if 0 in (self.absolute, self.relative) else "needed"

    def compress(self, x: Tensor, noise: Noise) -> Tensor:
        magnitudes, threshold = x.abs(), self.absolute
        if threshold is None:
            rms = float((tree_sum(x.double().square()) / len(x)).sqrt())
            threshold = min(self.relative * rms, float(magnitudes.max()))
        # Negated, so that NaNs are kept.
        indices = (~(magnitudes < threshold) & (x != 0)).nonzero().flatten()
        return to_bytes((cast_saturating(x[indices], self.values), indices.to(_INDEX_DTYPE)))

    def decompress(self, data: Tensor, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        result, value_dtype = data.new_zeros(length, dtype=dtype), VALUE_DTYPES[self.values]
        if split := self._count_kept(len(data)) * value_dtype.itemsize:
            indices = data[split:].clone().view(_INDEX_DTYPE).long()
            result.scatter_(0, indices, data[:split].view(value_dtype).to(dtype))
        return result

    def decode_cost(self, received: Messages) -> CodingCost:
        # Each kept element is scattered into zeros, which messages that are summed share.
        kept = received.count * self._count_kept(int(received.payload))
        zeros = received.plain_bytes // (received.count if received.summed else 1)
        return CodingCost(kept, zeros + received.payload_bytes + 2 * SECTOR_BYTES * kept, 2)

    def _count_kept(self, size: int) -> int:
        return size // (VALUE_DTYPES[self.values].itemsize + _INDEX_DTYPE.itemsize)
