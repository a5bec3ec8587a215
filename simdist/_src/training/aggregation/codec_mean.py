"""A plain codec in the place of a compressor, for one of the groups of :mod:`.aggregation.grouped`."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist._src.training.aggregation.compression import Compression, ReductionContext
from simdist._src.training.aggregation.context import EmptyState
from simdist._src.worker.codecs.config import CodecName, get_cached_codec
from simdist._src.worker.exchange.encoded_mean import average_encoded


class CodecMean(Compression):
    """Averages each gradient in a codec, without error feedback. Scenarios write it as the codec's name.

    Attributes:
        codec: the encoding of the gradient and of its mean.
    """

    name: str = "codec"
    codec: CodecName

    def as_text(self) -> str:
        return self.codec

    def describe_setting(self) -> str:
        return get_cached_codec(self.codec).label

    def init(self, link: ReductionContext, x: Tensor) -> EmptyState:
        return EmptyState()

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, Any]:
        mean, _ = await average_encoded(get_cached_codec(self.codec), link.flat(x), link)
        return link.shaped(mean), state
