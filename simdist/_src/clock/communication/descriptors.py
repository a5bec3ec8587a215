"""Tensor-free records of workers' computations and communication, used to count bytes and simulate time.

A wave is a set of operations that a worker issues together. A synchronous training step is recorded as ``StepOps``, one
tuple of waves for all workers. Timing needs no tensors, so a recorded run can be re-simulated under any network.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from simdist._src.base.compute_types import GradientReadiness, PassOperators, Scope


@dataclass(frozen=True)
class ComputeOp:
    """A computation on one worker.

    Attributes:
        flops: floating-point operations.
        memory_bytes: bytes read from and written to device memory.
        purpose: ``forward``, ``backward``, ``grad_reduce`` (compression), ``optimizer``, ...; ``encode`` or ``decode``
            for the codec work of a collective or message.
        tensor: name of the FSDP unit or parameter.
        what: human-readable name of the operation; the codec name for ``encode`` and ``decode``.
        work: kind of kernel, such as ``elementwise``, which sets the device's FLOP/s
            (:mod:`simdist._src.base.compute_types`).
        format: matmul dtype, such as ``bfloat16``; empty for the device's fastest dtype.
        kernels: number of kernel launches.
        method: name of the run's optimizer if the operation is part of its update; otherwise empty.
        numbers: number of elements encoded, decoded or compressed; 0 for other computations.
        operators: for a forward or backward pass, its operators by kind; None if only its FLOPs are known.
        scope: the parameters that it works on, or None if it may depend on all earlier operations.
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
    operators: PassOperators | None = None
    scope: Scope | None = None


@dataclass(frozen=True)
class CollectiveOp:
    """A collective that runs on every process group of a mesh axis.

    Attributes:
        op: ``all_reduce``, ``all_gather``, ``reduce_scatter``, ``all_to_all`` or ``broadcast``, or a collective with
            owners (:mod:`simdist._src.clock.communication.algorithms.owners`).
        axis: a mesh axis, such as ``replicas`` or ``shards``, or a subgroup.
        purpose: ``param_gather``, ``grad_reduce``, ``optimizer``, ``outer_sync``, ...
        tensor: human-readable name of the data.
        codec: name of the codec that encoded the payload.
        payload_bytes: encoded size of the full buffer: the gathered output of an all-gather, the input of a reduction
            or broadcast, or the local buffer of an all-to-all.
        root: source rank of a broadcast, or the last owner.
        encode: per-rank computation that produces the payload, if any.
        decode: per-rank computation that recovers the result, if any.
        gradients: the gradients of the FSDP unit ``tensor``, which share the payload in proportion to their element
            counts. Empty unless each can be sent separately as soon as it is ready.
        number_bytes: bytes per element of those gradients before encoding.
        then: the second collective of a two-stage reduction. Set only in the logs of asynchronous runs; synchronous
            steps list it as a separate, later operation.
        scope: the parameters that it works on, or None if it may depend on all earlier operations.
        by_group: if the process groups of a synchronous step send different sizes, the collective of each, in the order
            of their first workers. The other fields then describe the largest.
        padding: the share of the payload that is all-zero matrices.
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
    gradients: tuple[GradientReadiness, ...] = ()
    number_bytes: int = 0
    then: CollectiveOp | None = None
    scope: Scope | None = None
    by_group: tuple[CollectiveOp, ...] = ()
    padding: float = 0.0

    def select_group(self, index: int) -> CollectiveOp:
        """Return this collective's record for the ``index``-th process group of its mesh axis, as sizes may differ."""
        return self.by_group[index] if self.by_group else self


def join_groups(ops: Sequence[CollectiveOp]) -> CollectiveOp:
    """Merge a collective's records, one per process group: return the largest, with all in ``by_group`` if unequal."""
    if ops.count(ops[0]) == len(ops):
        return ops[0]
    return replace(max(ops, key=lambda op: op.payload_bytes), by_group=tuple(ops))


@dataclass(frozen=True)
class SleepOp:
    """An idle period, in simulated seconds."""

    seconds: float


@dataclass(frozen=True)
class HandleOp(SleepOp):
    """A zero-duration marker among a worker's recorded operations for starting or waiting on async collectives.

    Collectives between the markers with ``action`` ``begin`` and ``detach`` run as with ``async_op=True``. The marker
    ``wait`` with the same ``tag`` blocks until they finish.
    """

    seconds: float = 0.0
    action: str = "wait"
    tag: int = 0


@dataclass(frozen=True)
class StreamOp(SleepOp):
    """A zero-duration record of the stream and dependencies of a *wave*, a tuple of operations issued together.

    It is the last entry of each wave that ``simdist launch`` records from a user's script.

    Attributes:
        lane: the kind of stream: ``main``, ``device`` (a side stream), ``callback`` (a future's callback), ``group`` (a
            process group's stream), or ``own`` for a wave that belongs to no stream.
        stream: the stream's ID within the training step.
        after: the waves that must end first, counted backward: 1 is the previous wave.
        action: ``issue`` starts the wave's collective without waiting for it, and ``wait`` blocks until the collectives
            with the same ``tag`` have ended. ``run`` does neither.
    """

    seconds: float = 0.0
    lane: str = "main"
    stream: int = 0
    after: tuple[int, ...] = ()
    action: str = "run"
    tag: int = 0


@dataclass(frozen=True)
class SendOp:
    """A point-to-point send. If ``wait`` is true, the sender blocks until the message arrives.

    ``encode`` is the sender's computation that produces the payload, and ``decode`` the receiver's that recovers it.
    A ``queued`` message leaves after the earlier queued ones with the same receiver and tag.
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
    queued: bool = False


@dataclass(frozen=True)
class ReceiveOp:
    """A blocking point-to-point receive. A ``source`` or ``tag`` of None matches any value.

    With a ``timeout``, it ends without a message after that many seconds.
    """

    source: int | None
    tag: str | None
    timeout: float | None = None

    def matches(self, source: int, tag: str) -> bool:
        """Return whether a message with the given sender and tag matches this receive."""
        return self.source in (None, source) and self.tag in (None, tag)


WaveOps: TypeAlias = tuple[CollectiveOp | ComputeOp | SleepOp | SendOp | ReceiveOp, ...]
StepOps: TypeAlias = tuple[WaveOps, ...]


def has_unequal_groups(step: StepOps) -> bool:
    """Return whether the size of any collective of a step differs between its process groups."""
    return any(isinstance(op, CollectiveOp) and op.by_group for wave in step for op in wave)


def split_wave_stages(wave: WaveOps) -> StepOps:
    """Return the concurrent operations ``wave``, then a tuple of their reductions' second collectives, if any."""
    second = tuple(op.then for op in wave if isinstance(op, CollectiveOp) and op.then is not None)
    return (wave, second) if second else (wave,)
