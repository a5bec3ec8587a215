"""The operations that a worker can request from its engine: collectives, messages, compute and sleep.

Requests are immutable values. A worker suspends with a *wave*, a tuple of requests that are in flight concurrently, and
is resumed with one result per request. All dimension indices are negative, so that the same program also runs on the
stacked engine, whose tensors have leading worker axes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from simdist.compute_types import GradientReadiness, MatmulDtype, OpClass, PassOperators
from simdist.program.mesh_shape import parse_axis
from simdist.program.transfer_labels import Label


class AxisLike(Protocol):
    """The part of a mesh axis that an engine needs to execute a collective."""

    @property
    def name(self) -> str:
        """The name of the axis or subgroup, such as ``replicas``."""

    @property
    def size(self) -> int:
        """Size of the process group."""


def takes_one_hop(axis: AxisLike, label: Label) -> bool:
    """Return whether a reduction on ``axis`` is an exchange of whole payloads, which two ranks do at no extra cost."""
    return label.options.one_hop and axis.size == 2 and parse_axis(axis.name)[0] == "replicas"


@dataclass(frozen=True, eq=False)
class Reduce:
    """An all-reduce request: every rank receives the sum or mean of all ranks' tensors.

    ``gradients`` gives the size and ready time of each gradient packed in the tensor, if they may be sent separately.
    """

    axis: AxisLike
    tensor: Any
    mean: bool
    label: Label
    gradients: tuple[GradientReadiness, ...] = ()


@dataclass(frozen=True, eq=False)
class AllGather:
    """An all-gather request: every rank receives all ranks' tensors, concatenated along ``dim`` in rank order."""

    axis: AxisLike
    tensor: Any
    dim: int
    label: Label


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
    """An all-to-all request.

    Rank i receives chunk i along ``split_dim`` from every rank, concatenated along ``concat_dim``.
    """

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
    """A point-to-point send request. See :meth:`simdist.program.worker.Worker.send`."""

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
    """A request to simulate ``flops`` operations that read and write ``memory_bytes`` bytes.

    ``work`` is the kind of arithmetic, ``format`` the matmul dtype, ``kernels`` the number of kernel launches and
    ``numbers`` the number of elements compressed. A forward or backward pass also has its ``operators``.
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
    """A point in the life of a non-blocking transfer (see :class:`simdist.communication.descriptors.HandleOp`)."""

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
    """Base class for work that a worker offers to its engine in place of a wave (see :mod:`simdist.program.offers`).

    The engine answers with ``(result,)``, or with None to decline.
    """


Collective: TypeAlias = Reduce | AllGather | ReduceScatter | AllToAll | Broadcast
Request: TypeAlias = Collective | Send | Receive | Compute | Sleep | HandleEvent
Wave: TypeAlias = tuple[Request, ...]
