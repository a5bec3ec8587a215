"""The messages between ranks, the hub and the driver. This module does not import PyTorch."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.clock.communication.descriptors import ComputeOp, StepOps

#: Seconds that a rank has to exit once it is told to.
EXIT_SECONDS = 10.0
#: The failures of a rank after which the driver starts the launch again, without ``fast_forward`` or ``finds_updates``.
LATE_PARTIAL_BACKWARD = "ran a partial or repeated backward pass after passes had been replayed"
LATE_END_STEP = "ended a step itself after changes of its weights had been taken for steps"


@dataclass(frozen=True)
class ScriptSpec:
    """What every rank runs, and how it is recorded. The fields mirror ``LaunchSettings``.

    Attributes:
        flops_per_second: The simulated device's speed, to convert measured seconds to FLOPs; None to count FLOPs.
        scratch: With ``shapes_only``, the temporary folder for what the script must not write elsewhere.
        device, device_bytes: The simulated device's name and memory, which the script can ask for.
        finds_updates: Whether a change of the weights ends a step, if the script has no optimizer.
    """

    script: str
    args: tuple[str, ...]
    workers: int
    module: bool = False
    directory: str = "."
    workers_per_node: int | None = None
    seed: int = 0
    threads: int = 1
    wire: dict[str, str] = field(default_factory=dict)
    wire_min_elements: int = 0
    loss_pattern: str | None = None
    cuda_available: bool = True
    flops_per_second: float | None = None
    spawn: bool = False
    max_steps: int | None = None
    shapes_only: bool = False
    fast_forward: bool = True
    ranks: tuple[int, ...] | Literal["all"] = ()
    scratch: str = ""
    device: str = "h100"
    device_bytes: float | None = None
    finds_updates: bool = True

    def hash_script(self) -> str | None:
        """Return the SHA-256 of the script's file, or None for a module. Raise InputError if it cannot be read."""
        try:
            return None if self.module else hashlib.sha256(Path(self.directory, self.script).read_bytes()).hexdigest()
        except OSError as error:
            raise InputError(f"got the script {self.script!r} ({error.strerror}); expected a Python file") from None


class Call(NamedTuple):
    """One rank's part of a collective or message. Its input and later its output lie in the rank's arena.

    Attributes:
        number: Identifies the call among those of its rank.
        group: The process group's name, which is the same on all its ranks.
        members: The group's global ranks, in group order.
        dtype: Name of the torch dtype of the input and the output.
        inputs: Number of elements of each part of the input, which is stored as their concatenation.
        outputs: The same for the output.
        peer: The group rank of the root, or of the other end of a message. None receives from any rank.
        detail: The reduction of a collective, or the tag of a message.
        codec: The codec, if any. The hub applies that of a collective, and the sender that of a message.
        offset: Position of the data in the arena, in bytes.
        site: The script's line that made the call, for error messages.
        exemption: Why the codec that ``--wire`` selects for ``op`` does not apply, if it does not.
        placeholder: If the input, or without one the output, has no data: the number that it reads as.
        is_background: Whether another thread than the main one has made the call. It is then not recorded.
    """

    number: int
    op: str
    group: str
    members: tuple[int, ...]
    dtype: str
    inputs: tuple[int, ...]
    outputs: tuple[int, ...]
    peer: int | None = 0
    detail: str = ""
    codec: str | None = None
    offset: int = 0
    site: str = ""
    exemption: str = ""
    placeholder: float | None = None
    is_background: bool = False

    @property
    def has_unequal_parts(self) -> bool:
        """Whether this rank's parts differ in size. In an all-to-all, those of other ranks may differ even if not."""
        return len({*self.inputs, *self.outputs}) > 1


class Wait(NamedTuple):
    """Blocks a rank until the output of its call ``number`` is in its arena, or for ``timeout`` seconds.

    The reply is a :class:`Reply`, :class:`NoData`, or else a message's source.
    """

    number: int
    timeout: float | None = None


class StoreRequest(NamedTuple):
    """An operation on the key-value store that replaces torchrun's. It blocks for at most ``timeout`` seconds."""

    action: str
    key: str
    values: tuple[Any, ...] = ()
    timeout: float | None = None


class Reply(Enum):
    """The replies that are not values: a wait has expired, a collective had unequal parts, or ``max_steps`` is over."""

    TIMEOUT = auto()
    UNEQUAL_PARTS = auto()
    STOP = auto()


class NoData(NamedTuple):
    """Wraps the reply to a call whose output is a placeholder that reads as ``value``."""

    reply: int | Reply
    value: float


class BackgroundReply(NamedTuple):
    """The end of the background call ``number``, which needs no :class:`Wait`. STOP means that a member has exited."""

    number: int
    reply: int | Reply | NoData


class StepLimitReached(SystemExit):
    """Ends a script after ``max_steps``, as ``sys.exit()`` would."""


class Failure(NamedTuple):
    """Fails the run, although the rank may continue. Any thread or forked process of the rank can send it."""

    error: str


#: ``skipped_matmuls`` are skipped kernels that multiply matrices, and so have FLOPs that are not counted. ``unfitted``
#: are convolutions and recurrent layers. ``host`` is work in host memory, which is not timed.
CaveatKind: TypeAlias = Literal[
    "float32", "unfused_attention", "skipped_kernels", "skipped_matmuls", "unfitted", "host"
]


class Caveat(NamedTuple):
    """A part of a step's work that may differ on a GPU, and the script's line, if it has one."""

    kind: CaveatKind
    line: str
    op: ComputeOp


class StepRecord(NamedTuple):
    """One step of one rank.

    Attributes:
        structure: Identifies the step's operations among those that the rank has sent.
        waves: Those operations, or None if an earlier record with this ``structure`` carried them.
        trains: False for work that continues the previous step, such as what a script does after its last.
        owner: The rank whose ``structure`` this is, if not ``rank``.
        caveats: Parts of ``waves``, which like those apply to later records with this ``structure``.
        is_cleanup: Whether ``max_steps`` has ended the script already, so that this is the work of its exit handlers.
        late_metrics: Metrics of the previous step, which the script has reported since that step was sent.
    """

    rank: int
    structure: int
    waves: StepOps | None
    metrics: dict[str, float]
    trains: bool = True
    owner: int | None = None
    caveats: tuple[Caveat, ...] = ()
    is_cleanup: bool = False
    late_metrics: dict[str, float] | None = None


class DeviceMemory(NamedTuple):
    """A rank's peak bytes: those in use, and the sum over its streams' pools, which a caching allocator reserves."""

    in_use: int
    reserved: int


class ShapeReport(NamedTuple):
    """What a rank has observed with ``shapes_only``.

    Attributes:
        reads: The script's lines that read a placeholder.
        groups: The members of all process groups in the order of their creation, including those without this rank.
        caveat_bytes: The bytes of the peak that each kind of caveat accounts for.
    """

    memory: DeviceMemory
    reads: tuple[str, ...]
    groups: tuple[tuple[int, ...], ...]
    caveat_bytes: tuple[tuple[CaveatKind, int], ...] = ()


class Exit(NamedTuple):
    """A rank's last message: why it failed, if it did, remarks on its recording, and its peak memory in bytes.

    Attributes:
        idle_wrappers: The data-parallel wrappers that it has applied, if it has never reduced a gradient with others.
        background_bytes: The inputs of the collectives of its other threads.
    """

    error: str | None
    notes: tuple[str, ...] = ()
    peak_rss: int = 0
    shapes: ShapeReport | None = None
    idle_wrappers: frozenset[str] = frozenset()
    background_bytes: int = 0


class Outcome(NamedTuple):
    """The hub's last message to the driver, with the fields of :class:`Exit` for the whole run.

    Attributes:
        encoded: The operations to which a codec was applied.
        exemptions: The pairs of an operation and a reason why one of its calls was not encoded.
        shapes: With ``shapes_only``, each rank that ran and its report.
    """

    error: str | None
    notes: tuple[str, ...] = ()
    peak_rss: int = 0
    encoded: frozenset[str] = frozenset()
    exemptions: frozenset[tuple[str, str]] = frozenset()
    shapes: tuple[tuple[int, ShapeReport], ...] = ()
    idle_wrappers: frozenset[str] = frozenset()
    background_bytes: int = 0

    def merge(self, later: Outcome) -> Outcome:
        """Return the outcome of a script that has spawned its ranks again, with the outcome ``later``."""
        shapes = dict(later.shapes)
        for rank, report in self.shapes:
            other = shapes.get(rank, report)
            larger = max(other, report, key=lambda candidate: candidate.memory.reserved)
            shapes[rank] = larger._replace(reads=tuple(dict.fromkeys(report.reads + other.reads)), groups=other.groups)
        return later._replace(
            notes=tuple(dict.fromkeys(self.notes + later.notes)),
            peak_rss=max(self.peak_rss, later.peak_rss),
            encoded=self.encoded | later.encoded,
            exemptions=self.exemptions | later.exemptions,
            shapes=tuple(shapes.items()),
            background_bytes=self.background_bytes + later.background_bytes,
        )

    def explain_unencoded(self, op: str) -> str:
        """Return why the codec for ``op`` was never applied."""
        reasons = sorted(reason for exempt, reason in self.exemptions if exempt == op)
        return f"every such call had {' or '.join(reasons)}" if reasons else "the script made no such call"


class Heartbeat(NamedTuple):
    """Only wakes its receiver, such as the driver, which saves the latest steps even if the script sends no more."""


class Spawned(NamedTuple):
    """Tells the driver, before the first step, that the script starts this many ranks itself."""

    workers: int


HostMessage: TypeAlias = StepRecord | Heartbeat | Spawned | Outcome
