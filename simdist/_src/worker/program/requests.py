"""The operations that a worker can request from its engine: collectives, messages, compute and sleep.

Requests are immutable values. A worker suspends with a *wave*, a tuple of requests that are in flight concurrently, and
is resumed with one result per request. All dimension indices are negative, so that the same program also runs on the
engine that batches all workers' tensors as ``[replicas, shards, ...]``. An *engine* is the loop that runs the workers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from simdist._src.base.compute_types import GradientReadiness, MatmulDtype, OpClass, PassOperators
from simdist._src.worker.program.mesh_shape import parse_axis
from simdist._src.worker.program.transfer_labels import Label


class AxisLike(Protocol):
    """The name and size of a device mesh dimension, which identify the process group of a collective."""

    @property
    def name(self) -> str:
        """The name of the axis or subgroup, such as ``replicas``."""

    @property
    def size(self) -> int:
        """Size of the process group."""


def takes_one_hop(axis: AxisLike, label: Label) -> bool:
    """Return whether an all-reduce on the process group ``axis`` runs as one swap of whole tensors between two ranks.

    That sends no extra bytes. It applies to two data-parallel replicas, if ``label.options.one_hop`` is set.
    """
    return label.options.one_hop and axis.size == 2 and parse_axis(axis.name)[0] == "replicas"


@dataclass(frozen=True, eq=False)
class Reduce:
    """An all-reduce request: every rank receives the sum or mean of all ranks' tensors.

    If ``tensor`` concatenates gradients that may be sent in separate DDP buckets, ``gradients`` gives each one's number
    of elements and the point in the backward pass at which it is ready. Otherwise it is empty.
    """

    axis: AxisLike
    tensor: Any
    mean: bool
    label: Label
    gradients: tuple[GradientReadiness, ...] = ()


@dataclass(frozen=True, eq=False)
class AllGather:
    """An all-gather request: every rank receives all ranks' tensors, concatenated along ``dim`` in rank order.

    With ``is_secondary``, it repeats an all-gather over ``shards`` whose encoded output each group of
    ``secondary_shards`` has kept. It is recorded within those groups. Only lockstep engines return its result.
    """

    axis: AxisLike
    tensor: Any
    dim: int
    label: Label
    is_secondary: bool = False


@dataclass(frozen=True, eq=False)
class ReduceScatter:
    """A reduce-scatter request: rank i receives chunk i of the sum or mean, split evenly along ``dim``."""

    axis: AxisLike
    tensor: Any
    dim: int
    mean: bool
    label: Label


@dataclass(frozen=True, eq=False)
class AllToAll:
    """An all-to-all request: rank i receives every rank's chunk i of ``split_dim``, concatenated on ``concat_dim``."""

    axis: AxisLike
    tensor: Any
    split_dim: int
    concat_dim: int
    label: Label


@dataclass(frozen=True, eq=False)
class Broadcast:
    """A broadcast request: every rank receives the tensor of rank ``root``."""

    axis: AxisLike
    tensor: Any
    root: int
    label: Label


@dataclass(frozen=True, eq=False)
class Send:
    """A point-to-point send request. See :meth:`simdist._src.worker.program.worker.Worker.send`."""

    to: int
    tensor: Any
    tag: str
    wait: bool
    label: Label
    note: Any = None
    queued: bool = False
    note_bytes: int = 0


@dataclass(frozen=True, eq=False)
class Receive:
    """A point-to-point receive request.

    If ``source`` is None, the earliest message from any worker matches. Ties go to the lowest worker index. The
    result is None if no message matches within ``timeout`` simulated seconds.
    """

    source: int | None
    tag: str | None
    timeout: float | None = None


@dataclass(frozen=True, eq=False)
class Compute:
    """A request to spend the simulated time of ``flops`` FLOPs and ``memory_bytes`` of memory reads and writes.

    ``what`` names the operation. ``work`` is the kind of arithmetic, such as ``elementwise``, ``format`` the matmul
    dtype, ``kernels`` the number of kernel launches and ``numbers`` the number of elements compressed, if any. For a
    forward or backward pass, ``operators`` holds the FLOP, element and kernel counts of its matmuls and attention.
    """

    flops: float
    memory_bytes: float
    what: str
    label: Label
    work: OpClass = "training"
    format: MatmulDtype = ""
    kernels: int = 0
    numbers: int = 0
    operators: PassOperators | None = None


@dataclass(frozen=True, eq=False)
class Sleep:
    """A request to idle for ``seconds`` of simulated time."""

    seconds: float


@dataclass(frozen=True, eq=False)
class HandleEvent:
    """A marker in a worker's operations for the non-blocking (``async_op=True``) transfer that ``tag`` identifies.

    ``action`` is ``begin`` before the transfer's collectives, ``detach`` after them, or ``wait`` to block until they
    end. It is logged as a :class:`simdist._src.clock.communication.descriptors.HandleOp`.
    """

    action: str
    tag: int


@dataclass(frozen=True, eq=False)
class Message:
    """A received point-to-point message: the result of a :class:`Receive` request."""

    source: int
    tag: str
    tensor: Any
    note: Any


class Offer:
    """Base class for work, such as a backward pass, that a worker asks the simulator to do once for many workers.

    The reply is ``(result,)``, or None if the worker must do the work itself (see :mod:`simdist.program.offers`).
    """


Collective: TypeAlias = Reduce | AllGather | ReduceScatter | AllToAll | Broadcast
Request: TypeAlias = Collective | Send | Receive | Compute | Sleep | HandleEvent
Wave: TypeAlias = tuple[Request, ...]
