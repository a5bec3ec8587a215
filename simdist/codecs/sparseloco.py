"""The wire of SparseLoCo (card 10): the largest numbers of every chunk, in 2 bits each, and where they are."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

import torch
from pydantic import AfterValidator, model_validator
from torch import Tensor
from typing_extensions import Self

from simdist.codecs.bit_packing import pack, unpack
from simdist.codecs.codec import Codec, Messages, Noise, Payload, codecs
from simdist.codecs.deterministic_sum import tree_sum
from simdist.codecs.topk_selection import Chunks, placing_cost, selection_cost
from simdist.compute_types import CodingCost
from simdist.settings import PositiveInt

#: 2 bits a value, and the number whose bin is around the mean
_BINS = 4
_CENTRE = 2
#: standard deviations that the bins span
_SPAN = 6


def _short(chunk: int) -> int:
    if not 1 <= chunk <= 4096:
        raise ValueError(f"got {chunk}; expected 1 to 4096, as positions have 12 bits")
    return chunk


@codecs.register("sparseloco")
class SparseLoCo(Codec):
    """Top 64 of every 4096 with 12-bit positions and 2-bit values: only the wire of SparseLoCo (arXiv 2508.15706).

    The method is the gradient compression of this name, which cuts blocks of 64 x 64, remembers what was not sent, and
    averages over senders. Here a chunk is so many numbers in a row, whatever the tensor's shape.

    Payload of a message: ``ceil(12 kept / 8) + ceil(2 kept / 8) + 24`` bytes, the last for six fp32 numbers: mean,
    scale and the means of four bins. The quantiser takes the kept values v of the whole message together:
    ``scale = 6 std / 4`` with the sample standard deviation, ``code = clamp(round((v - mean) / scale + 2), 0, 3)``, and
    the receiver takes ``mean`` plus the mean of that code's bin. (The scale travels as the format has it, though the
    bins suffice.)

    A short last chunk keeps the same share, rounded up. Without 2-bit values it is
    ``topk(k=64, chunk=4096, index=packed, values=bf16)``.

    Attributes:
        chunk: numbers in a row of which the largest are taken.
        k: how many of them.
    """

    name: ClassVar[str] = "sparseloco"
    reduction: ClassVar[Literal["sum", "two_shot", "gather"]] = "gather"

    chunk: Annotated[int, AfterValidator(_short)] = 4096
    k: PositiveInt = 64

    @model_validator(mode="after")
    def _within_chunk(self) -> Self:
        if self.k > self.chunk:
            raise ValueError(f"got k = {self.k} of every chunk of {self.chunk}; expected at most {self.chunk}")
        return self

    @property
    def memory(self) -> Literal["optional", "needed", "harmful"]:
        return "needed"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        chunks = self._chunks(x.shape[-1])
        values, positions = chunks.largest(x)
        kept = chunks.total
        mean = (tree_sum(values) / kept).float()
        centred = values.double() - mean.unsqueeze(-1)
        deviation = (tree_sum(centred.square()) / max(1, kept - 1)).sqrt()
        scale = (_SPAN * deviation / _BINS).float()
        divisor = torch.where(scale > 0, scale, 1).double().unsqueeze(-1)
        codes = (centred / divisor + _CENTRE).round().nan_to_num(_CENTRE).clamp(0, _BINS - 1)
        statistics = [mean, scale]
        for code in range(_BINS):
            inside = codes == code
            found = tree_sum(torch.where(inside, centred, 0)) / inside.sum(-1).clamp(min=1)
            statistics.append(found.float())
        return pack(positions, 12), pack(codes, 2), torch.stack(statistics, -1)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        chunks = self._chunks(length)
        positions, codes, statistics = payload
        mean, bins = statistics[..., :1].to(dtype), statistics[..., 2:].to(dtype)
        values = mean + bins.gather(-1, unpack(codes, 2, chunks.total).long())
        return chunks.placed(values, unpack(positions, 12, chunks.total))

    def encode_cost(self, sent: Messages) -> CodingCost:
        # mean, spread, codes and the means of four bins: passes over what is kept, 4 bytes each
        passes = 3 + _BINS
        kept = sent.count * self._chunks(sent.length).total
        return selection_cost(sent, self.chunk) + CodingCost(passes * kept, passes * 4 * kept, passes)

    def decode_cost(self, received: Messages) -> CodingCost:
        return placing_cost(received, self._chunks(received.length).total)

    def _chunks(self, length: int) -> Chunks:
        return Chunks.of(length, self.chunk, 1.0, self.k)
