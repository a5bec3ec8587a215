"""signSGD with majority vote (arXiv 1802.04434, 1810.05291): one bit a number, both ways (card 12)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist.aggregation.compression import PLAIN_SGD, PLAIN_SIGNS, Compression, Link, compressions
from simdist.codecs import Messages
from simdist.codecs.bit_packing import pack, unpack
from simdist.compute_types import CodingCost
from simdist.exchange import cut, encoded, total, uncut
from simdist.settings import Fraction


class Momentum(NamedTuple):
    """``momentum``: this worker's running mean of gradients."""

    momentum: Tensor


def packing(sent: Messages) -> CodingCost:
    """Return what it costs to read numbers and write their signs as bits."""
    return CodingCost(sent.numbers, sent.plain_bytes + sent.payload_bytes, 1, sent.numbers)


def unpacking(sent: Messages, written: int) -> CodingCost:
    """Return what it costs to read bits and write so many bytes for each."""
    return CodingCost(sent.numbers, sent.payload_bytes + written * sent.numbers, 1, sent.numbers)


@compressions.register("majority_vote")
class MajorityVote(Compression):
    """signSGD/Signum with majority vote (arXiv 1810.05291): packed signs to slice owners, packed votes back.

    ``m_i <- beta m_i + (1 - beta) G_i``; the sign that most workers have stands for the gradient: +1 or -1 in every
    number, so that rule ``sgd`` makes Signum of it. A tie is +1, and so is the sign of zero and of NaN: one bit has no
    third value. A worker whose gradients are not finite is thus outvoted, and seen in its loss alone.
    Sent per worker, n members: ``2 ring(n) d/8`` bytes over replicas, half of that over shards (each needs the votes on
    its own rows only). Chosen on both axes, shards vote first and replicas vote on their votes.

    Attributes:
        beta: decay of each worker's momentum.
    """

    name: str = "majority_vote"
    beta: Fraction = 0.9

    def init(self, link: Link, x: Tensor) -> Momentum:
        return Momentum(x.clone())

    async def mean(self, x: Tensor, state: Any, link: Link) -> tuple[Tensor, Momentum]:
        momentum = self.beta * state.momentum + (1 - self.beta) * x
        flat, members = link.flat(momentum), link.axis.size
        # gradient and momentum are read, the momentum is written
        await link.passes(self.name, x, 3.0, 1)
        slices = flat if link.scatter else cut(flat, members)
        length, signs = slices.shape[-1], pack(slices < 0, 1)
        sent = Messages(length, x.dtype, signs.shape[-1], count=members)
        # all members' signs of the own slice are counted as they are unpacked
        axis = encoded(link.axis, "1 bit", packing(sent), unpacking(sent, written=0))
        arrived = await axis.all_to_all(signs, split_dim=-2, concat_dim=-2, wire="packed")
        against = total(unpack(arrived, 1, length).long())
        negative = 2 * against > members
        if not link.scatter:
            back = encoded(link.axis, "1 bit", decode=unpacking(sent, written=x.dtype.itemsize))
            votes = await back.all_gather(pack(negative, 1).unsqueeze(-2), -2, part="votes", wire="packed")
            negative = uncut(unpack(votes, 1, length), flat.shape[-1]) > 0
        vote = torch.where(negative, -1.0, 1.0).to(x.dtype)
        return link.shaped(vote), Momentum(momentum)

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        # the sign of a vote is the vote
        return (PLAIN_SGD, PLAIN_SIGNS)

    def memory(self, state: Any, link: Link) -> dict[str, Tensor]:
        return {"momentum": state.momentum.flatten(-link.dims)}
