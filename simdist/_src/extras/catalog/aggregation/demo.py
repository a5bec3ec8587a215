"""DeMo (arXiv 2411.19870; bloc97/DeMo) and FlexDeMo (arXiv 2502.06728): DCT top-k momentum compression."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import Fraction, PositiveInt, Tunable
from simdist._src.extras.catalog.aggregation.blocks import BlockPartition
from simdist._src.training.aggregation.compression import PLAIN_SIGN_SGD, Compression, ReductionContext, compressions
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.exchange import average, gathered, senders_mean


class DeMoState(NamedTuple):
    """DeMo state: the momentum not yet sent (``delta``), for this worker's rows."""

    delta: Tensor


@compressions.register("demo")
class DeMo(Compression):
    """DeMo: sends the largest DCT coefficients of each worker's momentum; FlexDeMo if sharded (arXiv 2411.19870).

    The momentum is ``delta <- decay delta + w G``, for the gradient G and the factor w that ``weight`` selects. The
    ``k`` largest DCT coefficients of each chunk are sent and subtracted from delta. Each coefficient is averaged over
    the workers that sent it, where an exact zero counts as not sent. The result is in units of ``w G``. The reference
    implementation steps along its sign; use optimizer ``signum`` with momentum 0 for that.

    Chunks are a x b, with a and b the largest divisors of the two sides up to ``chunk`` (see :class:`BlockPartition`).

    Bytes: Of a shard with d elements, ``kept = ceil(d k / chunk^2)`` coefficients are sent, or ``ceil(d k / chunk)``
    for a vector, and at most d. With n ranks, each worker sends ``(n - 1) kept (index bytes + value bytes)`` bytes.

    Deviations: Small chunks are pooled to keep their density on thin shards. Unless a tensor's sides are multiples of
    ``chunk``, matching the reference needs ``pool_blocks: false``.

    Checked against: Recorded outputs of bloc97/DeMo cab4606 (``tests/training/aggregation/test_references.py``).

    Attributes:
        decay: decay rate of the momentum.
        k: number of coefficients sent per full chunk, clamped to its size.
        chunk: maximum side length of a chunk.
        weight: factor on the gradient in the momentum: the learning rate (``lr``, as in the reference code) or ``one``.
            They differ only in how the learning rate schedule weights past gradients.
        merge: average each coefficient over its ``senders``, as in the reference code, or over ``all`` workers.
        index: encoding of the indices: ``int64`` as in the reference code, ``int32``, or bit-``packed``.
        values: dtype in which the coefficients are sent.
        pool_blocks: select from smaller chunks together, which keeps the density of a full chunk on any mesh and shape.
            If false, every chunk sends ``k`` however small it is, as the reference code does for unsharded tensors.
    """

    name: str = "demo"
    decay: Annotated[Fraction, Tunable(is_decay=True)] = 0.999
    k: PositiveInt = 32
    chunk: PositiveInt = 64
    weight: Literal["lr", "one"] = "lr"
    merge: Literal["senders", "all"] = "senders"
    index: Literal["int64", "int32", "packed"] = "int64"
    values: Literal["fp32", "bf16", "fp16", "fp64"] = "fp32"
    pool_blocks: bool = True

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)
    residuals: ClassVar[tuple[str, ...]] = ("delta",)

    def init(self, link: ReductionContext, x: Tensor) -> DeMoState:
        return DeMoState(x.clone())

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, DeMoState]:
        delta = self.decay * state.delta + (link.lr if self.weight == "lr" else 1.0) * x
        blocks = BlockPartition(link.shape, self.chunk)
        chunks, dims = blocks.split(delta), len(blocks.sides)
        kept, length = blocks.count_selected(self.k, self.pool_blocks)
        codec = get_cached_codec(f"topk(k={kept}, chunk={length}, index={self.index}, values={self.values})")
        coefficients = dct(chunks, dims).flatten(-dims)
        messages, own = await gathered(codec, coefficients.flatten(-2), link)
        merged = senders_mean(messages) if self.merge == "senders" else average(messages)
        merged = merged.unflatten(-1, coefficients.shape[-2:])
        sent = own.unflatten(-1, coefficients.shape[-2:])

        def back(flat: Tensor) -> Tensor:
            return blocks.merge(idct(flat.unflatten(-1, blocks.sides), dims))

        remainder = link.clean(link.flat(delta - back(sent)))
        return back(merged), DeMoState(link.shaped(remainder))

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SIGN_SGD,)

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"delta": state.delta.flatten(-link.dims)}


@lru_cache(maxsize=16)
def _basis(size: int) -> Tensor:
    """Return the matrix of the orthonormal discrete cosine transform (DCT-II)."""
    k = torch.arange(size, dtype=torch.float64)
    basis = torch.cos(math.pi / size * (k + 0.5) * k[:, None]) * math.sqrt(2 / size)
    basis[0] /= math.sqrt(2)
    return basis


def dct(x: Tensor, dims: int) -> Tensor:
    """Transform the last ``dims`` (1 or 2) dimensions of ``x`` to coefficients of the same shape.

    >>> x = torch.arange(12, dtype=torch.float64).reshape(3, 4)
    >>> bool(torch.allclose(idct(dct(x, 2), 2), x))
    True
    """
    y = x @ _basis(x.shape[-1]).to(x).mT
    return _basis(x.shape[-2]).to(x) @ y if dims == 2 else y


def idct(x: Tensor, dims: int) -> Tensor:
    """Invert :func:`dct`."""
    y = x @ _basis(x.shape[-1]).to(x)
    return _basis(x.shape[-2]).to(x).mT @ y if dims == 2 else y
