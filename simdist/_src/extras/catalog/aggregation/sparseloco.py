"""SparseLoCo compression (arXiv 2508.15706; tplr-y/CCLoco, tplr-ai/templar): quantized block-wise top-k."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

from pydantic import Field
from torch import Tensor

from simdist._src.base.settings import Fraction, PositiveInt
from simdist._src.extras.catalog.aggregation.blocks import BlockPartition
from simdist._src.training.aggregation.compression import PLAIN_SGD, Compression, ReductionContext, compressions
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.exchange import average, gathered, senders_mean


class SparseLoCoState(NamedTuple):
    """SparseLoCo state: the error-feedback residual of this worker's rows."""

    error: Tensor


@compressions.register("sparseloco")
class SparseLoCo(Compression):
    """SparseLoCo: 2-bit top-k per 64 x 64 block, with a decaying error-feedback residual (arXiv 2508.15706).

    The residual e accumulates the input G: ``e <- decay e + G``. The ``k`` largest elements of each block of e are
    encoded with :class:`simdist._src.worker.codecs.sparseloco.SparseLoCo`, sent, and subtracted from e. Each element is
    averaged over the workers that sent it, where a value that decodes to exactly zero counts as not sent. Blocks are a
    x b, with a and b the largest divisors of the two sides up to ``block`` (length a for vectors).

    The paper uses this in an outer step: G is the parameter change over several local steps, and SGD with learning rate
    1 applies the result. If gradients are reduced at every step, G is the gradient and the optimizer's learning rate
    applies.

    Bytes: Of a shard with d elements, ``kept = ceil(d k / block^2)`` are selected, or ``ceil(d k / block)`` for a
    vector, and at most d. With n ranks, each worker sends ``(n - 1) (ceil(12 kept / 8) + ceil(2 kept / 8) + 24)`` bytes
    for it.

    Deviations: The decay and quantization bins follow the reference implementation tplr-ai/templar, and k lies between
    tplr-y/CCLoco's 32 and templar's 128. Templar also clips workers to their median norm; CCLoco does not, and defaults
    to a decay of 0.999 and 256 bins. Small blocks are pooled to keep their density on thin shards. Unless a tensor's
    sides are multiples of ``block``, matching either needs ``pool_blocks: false``.

    Checked against: Recorded outputs of tplr-y/CCLoco 5bfce52 (``tests/training/aggregation/test_references.py``).

    Attributes:
        decay: decay rate of the residual e.
        k: number of elements sent per full block.
        block: maximum side length of a block.
        merge: average each element over its ``senders``, as in both reference implementations, or over ``all`` workers.
        pool_blocks: select from smaller blocks together, which keeps the density of a full block on any mesh and shape.
            If false, every block sends ``k`` however small it is, as the reference code does for unsharded tensors.
    """

    name: str = "sparseloco"
    decay: Fraction = 0.95
    k: PositiveInt = 64
    # Indices have 12 bits, which limits blocks to 64 x 64.
    block: Annotated[int, Field(ge=1, le=64)] = 64
    merge: Literal["senders", "all"] = "senders"
    pool_blocks: bool = True

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)
    residuals: ClassVar[tuple[str, ...]] = ("error",)

    def init(self, link: ReductionContext, x: Tensor) -> SparseLoCoState:
        return SparseLoCoState(x.clone())

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, SparseLoCoState]:
        blocks = BlockPartition(link.shape, self.block)
        kept, length = blocks.count_selected(self.k, self.pool_blocks)
        codec = get_cached_codec(f"sparseloco(k={kept}, chunk={length})")
        error = self.decay * state.error + x
        cut = blocks.split(error)
        messages, own = await gathered(codec, cut.flatten(-1 - len(blocks.sides)), link)
        merged = senders_mean(messages) if self.merge == "senders" else average(messages)

        def back(flat: Tensor) -> Tensor:
            return blocks.merge(flat.unflatten(-1, cut.shape[-1 - len(blocks.sides) :]))

        remainder = link.clean(link.flat(error - back(own)))
        return back(merged), SparseLoCoState(link.shaped(remainder))

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,)

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"error": state.error.flatten(-link.dims)}
