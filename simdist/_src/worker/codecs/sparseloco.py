"""The wire format of SparseLoCo (arXiv 2508.15706): chunked top-k with 2-bit values and 12-bit indices."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal, Self

import torch
from pydantic import AfterValidator, model_validator
from torch import Tensor

from simdist._src.base.settings import PositiveInt
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.codecs.codec import Codec, Noise, Payload, codecs
from simdist._src.worker.codecs.deterministic_sum import tree_sum
from simdist._src.worker.codecs.topk_selection import TopKChunks

#: Number of quantization bins (2 bits per value), and the code of the bin centered on the mean.
_BINS = 4
_CENTER = 2
#: Total width of the bins, in standard deviations.
_SPAN = 6


def _validate_chunk(chunk: int) -> int:
    if not 1 <= chunk <= 4096:
        raise ValueError(f"got {chunk}; expected 1 to 4096, because indices have 12 bits")
    return chunk


@codecs.register("sparseloco")
class SparseLoCo(Codec):
    """SparseLoCo's wire format: top 64 of every 4096 elements, 12-bit indices and 2-bit values (arXiv 2508.15706).

    This is only the codec. For the full method, with 64 x 64 blocks, error feedback and averaging over senders, use the
    gradient compression of the same name. Here a chunk is a run of consecutive elements, regardless of tensor shape.

    A shorter last chunk keeps the same fraction, rounded up. Without the 2-bit quantization, this codec is ``topk(k=64,
    chunk=4096, index=packed, values=bf16)``.

    Bytes: A message with ``kept`` selected elements takes ``ceil(12 kept / 8) + ceil(2 kept / 8) + 24`` bytes. The last
    24 are six fp32 values: the mean, the scale and the means of the four bins. All kept values v of a message are
    quantized together, with ``scale = 6 std / 4`` (sample standard deviation) and
    ``code = clamp(round((v - mean) / scale + 2), 0, 3)``. A code decodes to ``mean`` plus the mean of its bin. The
    scale is not needed for decoding but is part of the format.

    Checked against: Its definition only (``tests/worker/codecs/test_sparse.py``).

    Attributes:
        chunk: Number of consecutive elements per chunk, at most 4096.
        k: Number of largest-magnitude elements to keep per chunk.
    """

    name: ClassVar[str] = "sparseloco"
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "gather"

    chunk: Annotated[int, AfterValidator(_validate_chunk)] = 4096
    k: PositiveInt = 64

    @model_validator(mode="after")
    def _within_chunk(self) -> Self:
        if self.k > self.chunk:
            raise ValueError(f"got k = {self.k} for chunks of {self.chunk}; expected at most {self.chunk}")
        return self

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "needed"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        chunks = self._chunks(x.shape[-1])
        values, positions = chunks.largest(x)
        kept = chunks.total
        mean = (tree_sum(values) / kept).float()
        centered = values.double() - mean.unsqueeze(-1)
        deviation = (tree_sum(centered.square()) / max(1, kept - 1)).sqrt()
        scale = (_SPAN * deviation / _BINS).float()
        divisor = torch.where(scale > 0, scale, 1).double().unsqueeze(-1)
        codes = (centered / divisor + _CENTER).round().nan_to_num(_CENTER).clamp(0, _BINS - 1)
        statistics = [mean, scale]
        for code in range(_BINS):
            inside = codes == code
            bin_mean = tree_sum(torch.where(inside, centered, 0)) / inside.sum(-1).clamp(min=1)
            statistics.append(bin_mean.float())
        return pack(positions, 12), pack(codes, 2), torch.stack(statistics, -1)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        chunks = self._chunks(length)
        positions, codes, statistics = payload
        mean, bins = statistics[..., :1].to(dtype), statistics[..., 2:].to(dtype)
        values = mean + bins.gather(-1, unpack(codes, 2, chunks.total).long())
        return chunks.scatter(values, unpack(positions, 12, chunks.total))

    def _chunks(self, length: int) -> TopKChunks:
        return TopKChunks.of(length, self.chunk, 1.0, self.k)
