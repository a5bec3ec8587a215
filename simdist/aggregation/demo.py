"""DeMo (arXiv 2411.19870; bloc97/DeMo) and FlexDeMo (arXiv 2502.06728): fast momentum components only (card 9)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal, NamedTuple

from torch import Tensor

from simdist.aggregation.blocks import Blocks
from simdist.aggregation.compression import PLAIN_SIGNS, Compression, Link, compressions
from simdist.codecs.config import known_codec
from simdist.compute_types import format_of
from simdist.exchange import average, gathered, senders_mean
from simdist.linalg.dct import dct, idct
from simdist.settings import Fraction, PositiveInt


class Momentum(NamedTuple):
    """``delta``: momentum that was not sent, of this worker's rows."""

    delta: Tensor


@compressions.register("demo")
class DeMo(Compression):
    """DeMo (arXiv 2411.19870): the largest DCT coefficients of each worker's own momentum; FlexDeMo on shards' rows.

    ``delta <- decay delta + w G``; per chunk the ``k`` largest of its cosine coefficients travel and leave delta;
    coefficients are merged by their mean over the workers that sent them. What stands for the gradient is in units of
    ``w G``; the reference takes its sign: optimizer ``signum`` with momentum 0. Chunks are a x b with a and b the
    largest divisors of the two sides up to ``chunk`` (vectors: length a; more dimensions: all but the first are
    joined). Sent per worker, n members: ``(n - 1) chunks k (b_index + b_value)``; k is at most a chunk's numbers.

    A coefficient that was sent but is exactly zero counts as not sent.

    Attributes:
        decay: of the momentum delta.
        k: coefficients of a chunk that travel.
        chunk: longest side of a chunk.
        weight: w, the learning rate as in the reference's code, or 1 (the same up to the schedule of the rate).
        merge: ``senders``, as the reference; ``all`` divides by the number of workers.
        index: bytes of indices: the reference's ``int64``, ``int32``, or ``packed`` bits.
        values: number format of the coefficients.
    """

    name: str = "demo"
    decay: Fraction = 0.999
    k: PositiveInt = 32
    chunk: PositiveInt = 64
    weight: Literal["lr", "one"] = "lr"
    merge: Literal["senders", "all"] = "senders"
    index: Literal["int64", "int32", "packed"] = "int64"
    values: Literal["fp32", "bf16", "fp16", "fp64"] = "fp32"

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)

    def init(self, link: Link, x: Tensor) -> Momentum:
        return Momentum(x.clone())

    async def mean(self, x: Tensor, state: Any, link: Link) -> tuple[Tensor, Momentum]:
        delta = self.decay * state.delta + (link.lr if self.weight == "lr" else 1.0) * x
        blocks = Blocks(link.shape, self.chunk)
        chunks, dims, size = blocks.cut(delta), len(blocks.sides), blocks.size
        codec = known_codec(f"topk(k={min(self.k, size)}, chunk={size}, index={self.index}, values={self.values})")
        # gradient and momentum are read and their sum written; it is read again for what was left out, which is written
        await link.passes(self.name, x, 5.0, 2)
        # the momentum is transformed, and back come what was sent of it and what arrived: three transforms, each of a
        # product with a small matrix a side that reads all numbers and writes them
        moved = 3 * dims * 2 * link.numel * x.dtype.itemsize
        flops = 3 * 2.0 * link.numel * sum(blocks.sides)
        await link.compute(self.name, flops, moved, 3 * dims, "products", format_of(x.dtype))
        coefficients = dct(chunks, dims).flatten(-dims)
        messages, own = await gathered(codec, coefficients.flatten(-2), link)
        merged = senders_mean(messages) if self.merge == "senders" else average(messages)
        merged = merged.unflatten(-1, coefficients.shape[-2:])
        sent = own.unflatten(-1, coefficients.shape[-2:])

        def back(flat: Tensor) -> Tensor:
            return blocks.joined(idct(flat.unflatten(-1, blocks.sides), dims))

        left = link.clean(link.flat(delta - back(sent)))
        return back(merged), Momentum(link.shaped(left))

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SIGNS,)

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        return {"delta": state.delta.flatten(-link.dims)}
