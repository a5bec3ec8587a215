"""SparseLoCo (arXiv 2508.15706; tplr-y/CCLoco, tplr-ai/templar): sparse, quantised and decaying memory (card 10)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

from pydantic import Field
from torch import Tensor

from simdist.aggregation.blocks import Blocks
from simdist.aggregation.compression import PLAIN_SGD, Compression, Link, compressions
from simdist.codecs.config import known_codec
from simdist.exchange import average, gathered, senders_mean
from simdist.settings import Fraction, PositiveInt


class Unsent(NamedTuple):
    """``error``: what was not sent, of this worker's rows."""

    error: Tensor


@compressions.register("sparseloco")
class SparseLoCo(Compression):
    """SparseLoCo (arXiv 2508.15706): the largest numbers of every 64 x 64 block, in 2 bits each, with a fading memory.

    ``e <- decay e + G``; per block the ``k`` largest of e travel as :class:`simdist.codecs.sparseloco.SparseLoCo` has
    them and leave e; numbers are merged by their mean over the workers that sent them. Blocks are a x b with a and b
    the largest divisors of the two sides up to ``block`` (vectors: length a). Sent per worker, n members:
    ``(n - 1) (ceil(12 kept / 8) + ceil(2 kept / 8) + 24)`` bytes a tensor.

    The method is that of an outer step: G is what the parameters moved in H local steps, and SGD of rate 1 comes after
    it. Where gradients are reduced in every step, G is the gradient, and the rule's rate comes after. Decay and bins
    are those of templar's settings, k is between CCLoco's 32 and templar's 128. Templar clips workers to their median
    norm besides; CCLoco does not. A number that was sent but arrives as exactly zero counts as not sent.

    Attributes:
        decay: of the memory e.
        k: numbers of a block that travel.
        block: longest side of a block.
        merge: ``senders``, as both codes; ``all`` divides by the number of workers.
    """

    name: str = "sparseloco"
    decay: Fraction = 0.95
    k: PositiveInt = 64
    # positions have 12 bits
    block: Annotated[int, Field(ge=1, le=64)] = 64
    merge: Literal["senders", "all"] = "senders"

    axes: ClassVar[tuple[Literal["replicas", "shards"], ...]] = ("replicas",)

    def init(self, link: Link, x: Tensor) -> Unsent:
        return Unsent(x.clone())

    async def mean(self, x: Tensor, state: Any, link: Link) -> tuple[Tensor, Unsent]:
        blocks = Blocks(link.shape, self.block)
        codec = known_codec(f"sparseloco(k={min(self.k, blocks.size)}, chunk={blocks.size})")
        error = self.decay * state.error + x
        # gradient and error are read and their sum written; it is read again for what was left out, which is written
        await link.passes(self.name, x, 5.0, 2)
        cut = blocks.cut(error)
        messages, own = await gathered(codec, cut.flatten(-1 - len(blocks.sides)), link)
        merged = senders_mean(messages) if self.merge == "senders" else average(messages)

        def back(flat: Tensor) -> Tensor:
            return blocks.joined(flat.unflatten(-1, cut.shape[-1 - len(blocks.sides) :]))

        left = link.clean(link.flat(error - back(own)))
        return back(merged), Unsent(link.shaped(left))

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,)

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        return {"error": state.error.flatten(-link.dims)}
