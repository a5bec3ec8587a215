"""Requests without their tensors: what the ledger books and what the clock prices.

A lock-step step is recorded as ``StepOps``, a tuple of waves of these descriptors, the same for every worker.
Pricing it needs no tensor, so a recorded run can be re-timed under any network.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from simdist.compute_types import Gradient


@dataclass(frozen=True)
class ComputeOp:
    """Busy time of one worker.

    Attributes:
        flops: floating-point operations.
        memory_bytes: what has to be read from and written to the device's memory for them.
        purpose: ``forward``, ``backward``, ``grad_reduce`` (compression), ``optimizer``, ...; ``encode`` or ``decode``
            for what a collective or message says of itself.
        tensor: the FSDP unit or parameter that it is for.
        what: the operation, for people; of ``encode`` and ``decode`` the codec.
        work: its kind, which decides the rate that a device reaches (:mod:`simdist.compute_types`).
        format: number format of matrix products, such as ``bfloat16``; "": the fastest of the device.
        kernels: how many are launched.
        method: name of the run's optimizer, of whose update it is a part; "": of none.
        numbers: how many are encoded, decoded or compressed; 0: it is something else that is computed.
    """

    flops: float
    memory_bytes: float = 0.0
    purpose: str = ""
    tensor: str = ""
    what: str = ""
    work: str = "training"
    format: str = ""
    kernels: int = 0
    method: str = ""
    numbers: int = 0


@dataclass(frozen=True)
class CollectiveOp:
    """One collective on every group of an axis.

    Attributes:
        op: ``all_reduce``, ``all_gather``, ``reduce_scatter``, ``all_to_all`` or ``broadcast``.
        axis: ``replicas``, ``shards`` or ``workers``.
        purpose: ``param_gather``, ``grad_reduce``, ``optimizer``, ``outer_sync``, ...
        tensor: what travels, for people.
        codec: name of the codec that encoded the payload.
        payload_bytes: the full message S of card 0 in encoded bytes: the whole gathered tensor of an all-gather, the
            whole unreduced buffer of a reduction or broadcast, the local buffer of an all-to-all.
        root: the member that a broadcast starts from.
        encode: what a member computes before, to make its payload; None: nothing.
        decode: what a member computes after, to have its result.
        gradients: those of the unit ``tensor`` that the payload consists of, each in proportion to its numbers, where
            they may travel apart from each other as soon as they are complete; else none.
        number_bytes: of each of their numbers before it is encoded.
        then: the second collective of a sum that takes two, in a transcript; steps have it in a wave of its own.
    """

    op: str
    axis: str
    purpose: str
    tensor: str
    codec: str
    payload_bytes: int
    root: int = 0
    encode: ComputeOp | None = None
    decode: ComputeOp | None = None
    gradients: tuple[Gradient, ...] = ()
    number_bytes: int = 0
    then: CollectiveOp | None = None


@dataclass(frozen=True)
class SleepOp:
    """Idle simulated seconds."""

    seconds: float


@dataclass(frozen=True)
class SendOp:
    """A point-to-point message; ``wait``: the sender resumes when it has arrived.

    ``encode`` and ``decode`` are computed by sender and receiver (see :class:`CollectiveOp`).
    """

    to: int
    payload_bytes: int
    purpose: str
    tensor: str
    codec: str
    tag: str
    wait: bool
    encode: ComputeOp | None = None
    decode: ComputeOp | None = None


@dataclass(frozen=True)
class ReceiveOp:
    """Waiting for a message; None matches anything."""

    source: int | None
    tag: str | None

    def takes(self, source: int, tag: str) -> bool:
        """Whether a message of this sender and tag is one that it waits for."""
        return self.source in (None, source) and self.tag in (None, tag)


WaveOps: TypeAlias = "tuple[CollectiveOp | ComputeOp | SleepOp | SendOp | ReceiveOp, ...]"
StepOps: TypeAlias = "tuple[WaveOps, ...]"


def phases_of(wave: WaveOps) -> StepOps:
    """Return a wave, and after it one of the second collectives that its sums take, if there are any."""
    second = tuple(op.then for op in wave if isinstance(op, CollectiveOp) and op.then is not None)
    return (wave, second) if second else (wave,)
