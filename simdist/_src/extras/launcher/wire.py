"""Application of ``--wire`` codecs to a script's flat tensors, with the same semantics as in a scenario."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache, lru_cache

import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import CollectiveOp, SendOp
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.event.payloads import decode_message, describe_collective, encode_message, start_collective
from simdist._src.worker.program import Axis, Label
from simdist._src.worker.program.requests import AllGather, AllToAll, Broadcast, Collective, Reduce, ReduceScatter, Send

_LABEL = Label("script", "", "grads")


@cache
def _build_wiring(codec: str, seed: int) -> WireCodecs:
    return WireCodecs.from_names({"grads": codec}, seed)


def _build_request(op: str, x: Tensor, size: int, root: int = 0, mean: bool = False) -> Collective:
    axis = Axis.from_rank("workers", size, 0)
    requests: dict[str, Collective] = {
        "all_reduce": Reduce(axis, x, mean, _LABEL),
        "all_gather": AllGather(axis, x, -1, _LABEL),
        "reduce_scatter": ReduceScatter(axis, x, -1, mean, _LABEL),
        "all_to_all": AllToAll(axis, x, -1, -1, _LABEL),
        "broadcast": Broadcast(axis, x, root, _LABEL),
    }
    return requests[op]


@lru_cache(maxsize=4096)
def describe_encoded(op: str, codec: str, numel: int, dtype: torch.dtype, size: int, root: int) -> list[CollectiveOp]:
    """Return the one or two collectives of ``op`` on ``numel`` input elements from each of ``size`` ranks."""
    request = _build_request(op, torch.empty(numel, dtype=dtype, device="meta"), size, root)
    first = describe_collective(_build_wiring(codec, 0), request, 0)
    return [first] if first.then is None else [replace(first, then=None), first.then]


def run_encoded(
    op: str, codec: str, inputs: Sequence[Tensor], root: int, mean: bool, seed: int, number: int
) -> Sequence[Tensor]:
    """Return each rank's output of a collective whose payloads are encoded. ``number`` seeds stochastic codecs."""
    requests = [_build_request(op, x.clone(), len(inputs), root, mean) for x in inputs]
    coder = _build_wiring(codec, seed).coder(requests[0], number)
    return start_collective(requests, range(len(inputs)), coder, len(inputs)).compute_outputs({})


def encode_send(op: SendOp, codec: str, x: Tensor, seed: int, rank: int, number: int) -> tuple[SendOp, Tensor]:
    """Return ``op`` with the size and costs of the encoded message, and the tensor that the receiver decodes."""
    wiring = _build_wiring(codec, seed)
    encoded, message = encode_message(wiring, Send(op.to, x, op.tag, op.wait, _LABEL, queued=op.queued), rank, number)
    return replace(encoded, purpose=op.purpose, tensor=op.tensor), decode_message(wiring, message)


@lru_cache(maxsize=4096)
def describe_encoded_part(op: SendOp, codec: str, numel: int, dtype: torch.dtype) -> SendOp:
    """Return ``op`` with the size and costs of one encoded part of a collective, which do not depend on its values."""
    return encode_send(op, codec, torch.ones(numel, dtype=dtype, device="cpu"), 0, 0, 0)[0]


def transcode_parts(codec: str, parts: Sequence[Tensor], seed: int, rank: int, number: int) -> Tensor:
    """Encode each flat part of ``rank``'s input as a message, and return the concatenation of the decoded parts."""
    wiring = _build_wiring(codec, seed)
    messages = (
        encode_message(wiring, Send(0, x, "", True, _LABEL), rank, index)[1]
        for index, x in enumerate(parts, number * len(parts))
        if len(x)
    )
    return torch.cat([decode_message(wiring, message) for message in messages])
