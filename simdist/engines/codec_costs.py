"""What a worker encodes before it sends, and decodes when all has arrived: descriptors for the clock."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from simdist.codecs import Codec, Messages, decoding, encoding
from simdist.communication.descriptors import ComputeOp, SendOp
from simdist.compute_types import CodingCost
from simdist.program.requests import AllGather, AllToAll, Broadcast, Collective, Reduce, ReduceScatter, Send


@dataclass(frozen=True)
class Sent:
    """What one worker hands in: so many numbers of a format, encoded in so many bytes."""

    payload: int
    numbers: int
    dtype: torch.dtype

    @classmethod
    def of(cls, x: Tensor, lead: int, payload: int) -> Sent:
        """Return what is sent of a tensor whose first ``lead`` dimensions count workers."""
        return cls(payload, x.shape[lead:].numel(), x.dtype)


def phase_costs(
    codec: Codec, request: Collective, sent: Sent, passes: torch.dtype | None = None
) -> Sequence[tuple[CodingCost | None, CodingCost | None]]:
    """Return what each member encodes before, and decodes after, each collective that carries a request out.

    Members of a broadcast are alike: all encode, though one is heard. Sums in a number format are the collective's own.

    Args:
        passes: see :class:`simdist.engines.payload_encoding.Coder`.
    """
    count = request.axis.size
    if request.label.wire == "packed":
        return [(request.label.encode, request.label.decode)]
    own = Messages(sent.numbers, sent.dtype, sent.payload)
    cut = Messages(-(-sent.numbers // count), sent.dtype, sent.payload / count)
    slices = replace(cut, count=count)
    if isinstance(request, AllGather):
        return [(encoding(codec, own), decoding(codec, replace(own, dtype=passes or sent.dtype, count=count)))]
    if isinstance(request, AllToAll):
        return [(encoding(codec, slices), decoding(codec, slices))]
    if isinstance(request, Broadcast) or (codec.reduction == "sum" and isinstance(request, Reduce)):
        return [(encoding(codec, own), decoding(codec, own))]
    if codec.reduction == "gather" and isinstance(request, Reduce):
        return [(encoding(codec, own), decoding(codec, replace(own, count=count, summed=True)))]
    made = passes or sent.dtype if isinstance(request, ReduceScatter) else sent.dtype
    if codec.reduction == "sum":
        return [(encoding(codec, replace(own, dtype=made)), decoding(codec, cut))]
    dealt = encoding(codec, replace(slices, dtype=made)), decoding(codec, replace(slices, summed=True))
    returned = encoding(codec, cut), decoding(codec, slices)
    return [dealt, returned] if isinstance(request, Reduce) else [dealt]


def coding_op(cost: CodingCost | None, purpose: str, tensor: str, codec: str) -> ComputeOp | None:
    """Return the descriptor of what encoding or decoding costs, as ``purpose`` says; None: nothing."""
    if cost is None:
        return None
    return ComputeOp(
        flops=float(cost.flops),
        memory_bytes=float(cost.memory_bytes),
        purpose=purpose,
        tensor=tensor,
        what=codec,
        work="elementwise",
        kernels=cost.kernels,
        numbers=cost.numbers,
    )


def send_op(request: Send, codec: Codec | None, payload: int) -> SendOp:
    """Return the descriptor of a message of so many encoded bytes; ``codec`` None: a measurement."""
    label, x = request.label, request.tensor
    shown = label.encoding or (codec.label if codec else "none")
    costs: tuple[CodingCost | None, CodingCost | None] = label.encode, label.decode
    if codec is not None and label.wire != "packed":
        own = Messages(x.numel(), x.dtype, payload)
        costs = encoding(codec, own), decoding(codec, own)
    return SendOp(
        request.to,
        payload,
        label.purpose,
        label.tensor,
        shown,
        request.tag,
        request.wait,
        coding_op(costs[0], "encode", label.tensor, shown),
        coding_op(costs[1], "decode", label.tensor, shown),
    )
