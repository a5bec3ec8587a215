"""signSGD with majority vote (arXiv 1802.04434, 1810.05291): one bit per element in both directions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.base.settings import Fraction
from simdist._src.training.aggregation.compression import (
    PLAIN_SGD,
    PLAIN_SIGN_SGD,
    Compression,
    ReductionContext,
    compressions,
)
from simdist._src.worker.codecs import Messages
from simdist._src.worker.codecs.bit_packing import pack, unpack
from simdist._src.worker.exchange import cut, encoded, total, uncut


class MajorityVoteState(NamedTuple):
    """Majority vote state: the moving average of this worker's gradients."""

    momentum: Tensor


def sign_packing_cost(sent: Messages) -> CodingCost:
    """Return the cost of reading the elements and writing their signs as bits."""
    return CodingCost(sent.numbers, sent.plain_bytes + sent.payload_bytes, 1, sent.numbers)


def sign_unpacking_cost(sent: Messages, written: int) -> CodingCost:
    """Return the cost of reading sign bits and writing ``written`` bytes per element."""
    return CodingCost(sent.numbers, sent.payload_bytes + written * sent.numbers, 1, sent.numbers)


@compressions.register("majority_vote")
class MajorityVote(Compression):
    """signSGD/Signum with majority vote: workers exchange bit-packed signs and votes (arXiv 1810.05291).

    Each worker sends the signs of its momentum, ``m <- beta m + (1 - beta) gradient``. Each rank counts the signs for
    one slice of the tensor and returns the majority. The optimizer receives +1 or -1 for every element, so optimizer
    ``sgd`` gives Signum. One bit has no third value, so ties, zeros and NaNs all count as +1. A worker with non-finite
    gradients is therefore outvoted, and only its loss shows the problem.

    Bytes: With n ranks and d elements, each worker sends ``2 (n-1)/n d/8`` bytes over replicas, or half of that over
    shards, where it needs the votes for its own rows only. If enabled on both axes, shards vote first and replicas vote
    on the results.

    Checked against: A dense implementation (``tests/training/aggregation/test_dense_references.py``).

    Attributes:
        beta: decay rate of each worker's momentum.
    """

    name: str = "majority_vote"
    beta: Fraction = 0.9

    local_fields: ClassVar[tuple[str, ...]] = ("momentum",)

    def init(self, link: ReductionContext, x: Tensor) -> MajorityVoteState:
        return MajorityVoteState(x.clone())

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, MajorityVoteState]:
        momentum = self.beta * state.momentum + (1 - self.beta) * x
        flat, members = link.flat(momentum), link.axis.size
        counts_all = link.axis.one_hop
        slices = flat if link.scatter else cut(flat, 1 if counts_all else members)
        length = slices.shape[-1]
        signs = pack(slices < 0, 1)
        sent = Messages(length, x.dtype, signs.shape[-1], count=members)
        # Counting is fused with unpacking, so the unpacked signs are never written.
        packing = sign_packing_cost(replace(sent, count=slices.shape[-2]))
        axis = encoded(link.axis, "1 bit", packing, sign_unpacking_cost(sent, written=0))
        if counts_all:
            arrived = await axis.all_gather(signs, -2, wire="packed")
        else:
            arrived = await axis.all_to_all(signs, split_dim=-2, concat_dim=-2, wire="packed")
        negative_votes = total(unpack(arrived, 1, length).long())
        negative = 2 * negative_votes > members
        if not (link.scatter or counts_all):
            return_axis = encoded(link.axis, "1 bit", decode=sign_unpacking_cost(sent, written=x.dtype.itemsize))
            votes = await return_axis.all_gather(pack(negative, 1).unsqueeze(-2), -2, part="votes", wire="packed")
            negative = uncut(unpack(votes, 1, length), flat.shape[-1]) > 0
        vote = torch.where(negative, -1.0, 1.0).to(x.dtype)
        return link.shaped(vote), MajorityVoteState(momentum)

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        # Votes are already signs, so both optimizers take the same step.
        return (PLAIN_SGD, PLAIN_SIGN_SGD)

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"momentum": state.momentum.flatten(-link.dims)}
