"""Compute costs (FLOPs and memory traffic) of encoding and decoding payloads, for the timing simulation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from simdist._src.base.compute_types import CodingCost
from simdist._src.clock.communication.descriptors import ComputeOp, SendOp
from simdist._src.worker.codecs import Codec, Messages, decoding, encoding
from simdist._src.worker.program.requests import (
    AllGather,
    AllToAll,
    Broadcast,
    Collective,
    Reduce,
    ReduceScatter,
    Send,
    takes_one_hop,
)


@dataclass(frozen=True)
class PayloadSize:
    """The size of a tensor that one worker sends, before and after encoding.

    Before encoding, it has ``numbers`` elements of type ``dtype``. After encoding, it takes ``payload`` bytes.
    """

    payload: int
    numbers: int
    dtype: torch.dtype

    @classmethod
    def of(cls, x: Tensor, lead: int, payload: int) -> PayloadSize:
        """Describe one worker's part of ``x`` by its element count, its dtype and its encoded bytes (``payload``).

        The first ``lead`` dimensions of ``x`` index workers; ``lead`` is 0 for a single worker's tensor.
        """
        return cls(payload, x.shape[lead:].numel(), x.dtype)


def phase_costs(
    codec: Codec, request: Collective, sent: PayloadSize, passes: torch.dtype | None = None
) -> Sequence[tuple[CodingCost | None, CodingCost | None]]:
    """Return one rank's (encode, decode) compute costs for each phase of a collective with input size ``sent``.

    Most collectives have one phase. An all-reduce may have two: an all-to-all and an all-gather. None means no cost. In
    a broadcast, all ranks are charged for encoding. Additions inside the backend, as in NCCL's all-reduce, are free.

    ``passes`` is the mixed-precision compute dtype. An all-gather of parameters decodes to this dtype. A reduce-scatter
    of gradients encodes from this dtype. The default is ``sent.dtype``.
    """
    count = request.axis.size
    if request.label.wire == "packed":
        return [(request.label.encode, request.label.decode)]
    full = Messages(sent.numbers, sent.dtype, sent.payload)
    one_slice = Messages(-(-sent.numbers // count), sent.dtype, sent.payload / count)
    slices = replace(one_slice, count=count)
    if isinstance(request, AllGather):
        return [(encoding(codec, full), decoding(codec, replace(full, dtype=passes or sent.dtype, count=count)))]
    if isinstance(request, AllToAll):
        return [(encoding(codec, slices), decoding(codec, slices))]
    if isinstance(request, Reduce) and (codec.reduction == "gather" or takes_one_hop(request.axis, request.label)):
        return [(encoding(codec, full), decoding(codec, replace(full, count=count, summed=True)))]
    if isinstance(request, Broadcast) or (codec.reduction == "sum" and isinstance(request, Reduce)):
        return [(encoding(codec, full), decoding(codec, full))]
    source_dtype = passes or sent.dtype if isinstance(request, ReduceScatter) else sent.dtype
    if codec.reduction == "sum":
        return [(encoding(codec, replace(full, dtype=source_dtype)), decoding(codec, one_slice))]
    scatter_cost = encoding(codec, replace(slices, dtype=source_dtype)), decoding(codec, replace(slices, summed=True))
    gather_cost = encoding(codec, one_slice), decoding(codec, slices)
    return [scatter_cost, gather_cost] if isinstance(request, Reduce) else [scatter_cost]


def coding_op(cost: CodingCost | None, purpose: str, tensor: str, codec: str) -> ComputeOp | None:
    """Describe an encoding or decoding ``cost`` for the timing simulation. The strings are labels for the log."""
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
    """Describe a send of ``payload`` bytes for the timing simulation. ``codec`` is None for an unencoded tensor."""
    label = request.label
    x = request.tensor
    codec_label = label.encoding or (codec.label if codec else "none")
    costs: tuple[CodingCost | None, CodingCost | None] = label.encode, label.decode
    if codec is not None and label.wire != "packed":
        message = Messages(x.numel(), x.dtype, payload)
        costs = encoding(codec, message), decoding(codec, message)
    return SendOp(
        request.to,
        payload + request.note_bytes,
        label.purpose,
        label.tensor,
        codec_label,
        request.tag,
        request.wait,
        coding_op(costs[0], "encode", label.tensor, codec_label),
        coding_op(costs[1], "decode", label.tensor, codec_label),
        request.queued,
    )
