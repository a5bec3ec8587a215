"""Conversion of an asynchronous worker's requests to descriptors and payloads, and of payloads back to tensors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from simdist._src.base.errors import ProgramError
from simdist._src.clock.communication.descriptors import CollectiveOp, ReceiveOp, SendOp
from simdist._src.engines.block_collectives import BLOCK_COLLECTIVES, BlockCollective
from simdist._src.engines.block_sum import BlockGroup
from simdist._src.engines.codec_costs import send_op
from simdist._src.engines.codec_selection import WireCodecs, describe_diagnostic
from simdist._src.engines.event.checkpoint_state import EncodedMessage
from simdist._src.engines.payload_encoding import RequestCodec, decode_messages, encode_messages
from simdist._src.worker.codecs import Codec, Noise, payload_bytes, silent
from simdist._src.worker.codecs.noise_source import NoiseSource
from simdist._src.worker.program.random import UniformStream
from simdist._src.worker.program.requests import Collective, Receive, Send
from simdist._src.worker.program.transfer_labels import cached_label


def describe_collective(wiring: WireCodecs, request: Collective, worker: int) -> CollectiveOp:
    """Return the descriptor of a collective, with the second stage of a two-stage reduction in ``then``."""
    if request.label.free:
        return describe_diagnostic(request)
    op, *second = start_collective([request], [worker], wiring.coder(request, 0), request.axis.size).ops
    return replace(op, then=second[0]) if second else op


def describe_receive(request: Receive, worker: int, timeless: bool) -> ReceiveOp:
    """Return the descriptor of a receive.

    Raises:
        ProgramError: If the schedule is ``timeless`` but the receive can match more than one message.
    """
    if timeless and (request.source is None or request.tag is None):
        raise ProgramError(
            f"worker {worker} called receive(source={request.source!r}, tag={request.tag!r}); None matches the "
            "first message to arrive, which depends on timing. Expected the source and tag of the send "
            "(tag='' if it has none), or a schedule with timeless = False"
        )
    return ReceiveOp(request.source, request.tag, request.timeout)


def nonblocking_error(worker: int) -> ProgramError:
    """Return the error for a non-blocking collective, which needs whole steps to be known before they are timed."""
    return ProgramError(
        f"worker {worker} called begin() under a schedule with timeless = False; expected a timeless schedule, or "
        "send(..., wait=False) to overlap a transfer with computation"
    )


def encode_message(wiring: WireCodecs, request: Send, worker: int, number: int) -> tuple[SendOp, EncodedMessage]:
    """Return the descriptor and the payload of the ``number``-th message that ``worker`` sends."""
    label = request.label
    key = (worker, number)
    # Copy, because the sender may continue immediately and modify its tensor in place.
    codec = wiring.codec(label)
    x = request.tensor.detach().clone()
    payload = (x,) if codec is None else encode_messages(codec, x, 0, _noise(wiring, codec, *key))
    letter = EncodedMessage(payload, label.purpose, label.wire, x.shape, x.dtype, key, request.tag, request.note)
    return send_op(request, codec, payload_bytes(payload)), letter


def decode_message(wiring: WireCodecs, letter: EncodedMessage) -> Tensor:
    """Return the tensor that the receiver of a message gets."""
    codec = wiring.codec(cached_label(letter.purpose, "", letter.wire))
    if codec is None:
        return letter.payload[0]
    return decode_messages(codec, letter.payload, letter.shape, letter.dtype, _noise(wiring, codec, *letter.key))


def _noise(wiring: WireCodecs, codec: Codec, worker: int, number: int) -> Noise:
    """Return the random stream for stochastic encoding of the ``number``-th message that ``worker`` sent."""
    if codec.random == "no":
        return silent
    return NoiseSource(UniformStream(wiring.seed, "wire/message", worker, number).draw)


def start_collective(
    requests: Sequence[Any], workers: Sequence[int], coder: RequestCodec, size: int
) -> BlockCollective:
    """Start a collective from all ranks' requests, or from a single request if only its size and cost are needed."""
    members = range(len(requests))
    group = BlockGroup(range(size), members, [members], 0)
    return BLOCK_COLLECTIVES[type(requests[0])](requests, workers, [group], lambda number, place: place, coder)
