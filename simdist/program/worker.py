"""The handle given to worker programs: who I am, my mesh, my random streams, my gradients, and waiting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Any, Literal, Protocol, SupportsIndex, TypeAlias

from simdist.compute_types import FORMATS, WORKS, NumberFormat, Work
from simdist.errors import ProgramError
from simdist.program.mesh import Axis, Mesh
from simdist.program.requests import Collective, Compute, Message, Receive, Reduce, ReduceScatter, Send, Sleep, Wave
from simdist.program.suspend import ask, ask_wave
from simdist.program.transfer_labels import Wire, label_of

if TYPE_CHECKING:  # who only reads what a worker asked for, bytes and seconds, needs no torch
    from torch import Tensor

    from simdist.program.objective import Judge, Objective, Params

Pack: TypeAlias = "Callable[[Params], Tensor]"
#: how a value will be asked for: by this request (whose tensor is left out), as every worker's own, or not known yet
Use: TypeAlias = Reduce | ReduceScatter | Literal["own"] | None


class Gradients(Protocol):
    """This worker's gradients, perhaps not computed yet (a stacked cohort defers them until they are reduced)."""

    def packed(self, pack: Pack, use: Use = None) -> Any:
        """Return ``pack(gradients)`` as something that a collective of the mesh takes as its tensor.

        Args:
            use: what it is for. Saves a cohort time and memory, as it then sums while it computes; values do not
                depend on it.
        """

    def loss(self) -> Any:
        """Return this worker's training loss as something that a collective of the mesh takes as its tensor.

        In float32 at least, whatever the model computes in; a vector, where the objective tells more than the loss.
        """

    def buffers(self) -> Params:
        """Return this worker's buffers after the passes. Asked for last: nothing is packed afterwards."""


class WorkerOps(ABC):
    """What an engine provides beneath a worker handle. Purely local: nothing here suspends."""

    @abstractmethod
    def each(self, make: Callable[[int], Tensor]) -> Tensor:
        """Return ``make(w)`` for this worker w; a cohort stacks all of them along its leading worker axes."""

    @abstractmethod
    def alike(self, x: Tensor) -> Tensor:
        """Return a value that all workers hold alike; a cohort adds leading worker axes of size one."""

    @abstractmethod
    def plain(self, params: Params) -> Params:
        """Return values that all workers hold alike without leading worker axes: the inverse of :meth:`alike`."""

    @abstractmethod
    def own_bytes(self, x: Tensor) -> int:
        """Return the bytes of this worker's own part of ``x``: of one worker's, for a cohort."""

    @abstractmethod
    def gradients(self, objective: Objective, params: Params, buffers: Params) -> Gradients:
        """Return the gradients of an objective with respect to the parameters that it differentiates.

        Args:
            params: full parameters, the frozen ones too.
            buffers: this worker's, as its passes change them; empty for most models.
        """

    @abstractmethod
    def evaluate(self, judge: Judge, params: Params, buffers: Params, batches: Sequence[Any]) -> Tensor:
        """Return the losses of ``batches``: this worker's share of them, each in its place, zero elsewhere.

        Summed over all workers that is every batch's loss, to the bit whatever the number of workers.

        Args:
            buffers: the same on all workers.
        """

    @abstractmethod
    def alone(self) -> WorkerOps:
        """Return the local work of a worker that has no fellow workers (see :meth:`Worker.alone`)."""

    def lazily(self, function: Callable[..., Tensor], *operands: Tensor) -> Any:
        """Return ``function(*operands)`` as something that one collective of the mesh takes as its tensor.

        A cohort computes it for a few workers at a time, when the collective's turn comes: what all workers send may be
        larger than all that they hold.

        Args:
            function: sees dimensions from the end only.
            operands: this worker's, of the same leading axes or of axes of size one.
        """
        return function(*operands)

    @abstractmethod
    def realize(self, x: Any) -> Tensor:
        """Return a deferred value as a tensor; a tensor comes back as it is."""


@dataclass(frozen=True, eq=False)
class Worker:
    """One emulated training participant, or a whole cohort of them in lock step.

    Attributes:
        index: global worker index, 0 to ``count`` - 1; None for a stacked cohort.
        count: number of workers.
        mesh: the axes (see :class:`simdist.program.mesh.Mesh`).
        seed: the scenario's seed; random streams are keyed by (seed, worker, purpose, step).
        dealer: see :meth:`with_whole_matrices`.
    """

    index: int | None
    count: int
    mesh: Mesh
    seed: int
    ops: WorkerOps
    observations: list[dict[str, Any]] = field(default_factory=list)
    measures: bool = False
    dealer: Axis | None = None

    def labelled(
        self, purpose: str, tensor: str = "", wire: Wire = "factors", encoding: str = "", method: str = ""
    ) -> Worker:
        """Return this worker with every transfer labelled for the ledger (see :class:`simdist.program.mesh.Label`)."""
        mesh = self.mesh.labelled(label_of(purpose, tensor, wire, encoding, method=method))
        # not by replace(), which takes longer: every worker does this some twenty times a step
        return Worker(self.index, self.count, mesh, self.seed, self.ops, self.observations, self.measures, self.dealer)

    def measuring(self, now: bool) -> Worker:
        """Return this worker with diagnostics switched on or off for the coming step."""
        return replace(self, measures=now)

    def observe(self, **values: Any) -> None:
        """Note a diagnostic row (see ``diagnostics.parquet``); values are tensors or numbers."""
        self.observations.append(values)

    def with_whole_matrices(self) -> Worker:
        """Return this worker as one that shares no matrix with other shards: its axis of shards has size one.

        So it is where matrices are stacked in one parameter that is cut between them. Each shard holds others; what
        belongs to one of them is found by :meth:`dealt`.
        """
        mesh = replace(self.mesh, shards=replace(self.mesh.shards, size=1))
        return replace(self, mesh=mesh, dealer=self.mesh.shards)

    def dealt(self, x: Tensor, dim: int) -> Tensor:
        """Return this worker's entries of ``x``, which has those of all shards' matrices along ``dim`` (negative)."""
        return x if self.dealer is None else self.dealer.share(x, dim)

    def within(self, axis: Literal["replicas", "shards"]) -> Worker:
        """Return this worker as one who shares its work with the members of its own group on one axis alone.

        The other axis has size one, so that it answers without asking: ``within("shards")`` is a replica that trains by
        itself. ``mesh.workers`` stays everybody, for measurements.
        """
        one = replace(self.mesh.shards if axis == "replicas" else self.mesh.replicas, size=1, index=0)
        mesh = replace(self.mesh, shards=one) if axis == "replicas" else replace(self.mesh, replicas=one)
        return replace(self, mesh=mesh)

    def alone(self) -> Worker:
        """Return this worker on a mesh of its own: every axis has size one, so nothing travels.

        A parameter server applies its rule this way. Not for stacked cohorts.
        """
        return replace(self, mesh=self.mesh.alone(), count=1, ops=self.ops.alone())

    async def compute(
        self,
        flops: float,
        what: str = "",
        *,
        memory_bytes: float = 0.0,
        work: Work = "training",
        format: NumberFormat = "",
        kernels: int = 0,
        numbers: int = 0,
        always: bool = False,
    ) -> None:
        """Be busy for ``flops`` operations of simulated compute that read and write ``memory_bytes`` of memory.

        The worker's label says for what: the clock lets a unit's ``forward`` and ``backward`` overlap with its traffic.

        Args:
            what: the operation, for people.
            work: the kind of arithmetic, which decides its rate.
            format: of the factors of products.
            kernels: how many are launched, where they may be too small to hide that.
            numbers: how many are compressed, if that is what is done.
            always: also say so where it is nothing: what overlaps with passes depends on where each begins.

        Raises:
            ProgramError: for a kind or format that no device has a rate for, or amounts that are none.
        """
        if work not in WORKS or format not in FORMATS:
            raise ProgramError(
                f"got work {work!r} in format {format!r} for {what!r}; expected one of {', '.join(WORKS)} in one of "
                f"{', '.join(filter(None, FORMATS))}, or no format"
            )
        if not (0 <= flops < inf and 0 <= memory_bytes < inf and 0 <= kernels < inf):
            raise ProgramError(
                f"got {flops} operations, {memory_bytes} bytes and {kernels} kernels for {what!r}; expected finite "
                "amounts, zero or more"
            )
        if always or flops > 0 or memory_bytes > 0:
            label = self.mesh.workers.label
            await ask(Compute(float(flops), float(memory_bytes), what, label, work, format, kernels, numbers))

    async def sleep(self, seconds: float) -> None:
        """Be idle for simulated seconds."""
        if not 0 <= seconds < inf:
            raise ProgramError(f"got a sleep of {seconds} seconds; expected a finite time, zero or more")
        await ask(Sleep(float(seconds)))

    async def send(self, to: int, tensor: Tensor, *, tag: str = "", wait: bool = True, note: Any = None) -> None:
        """Send a tensor to worker ``to`` point to point.

        With ``wait`` the call returns when the message has arrived; without, at once, and the message travels on.
        ``note`` is a small value (a step number, a version) that rides along uncounted, like a header.
        """
        label = self.mesh.workers.label
        await ask(Send(_peer(to, tag), tensor, tag, bool(wait), label, note))

    async def receive(self, source: int | None = None, *, tag: str | None = None) -> Message:
        """Wait for a message from ``source`` (None: anybody, earliest first)."""
        message: Message = await ask(
            Receive(None if source is None else _peer(source, "" if tag is None else tag), tag)
        )
        return message


def _peer(worker: Any, tag: Any) -> int:
    """Return a worker's index as records hold it; numpy's whole numbers will do."""
    if not (isinstance(worker, SupportsIndex) and isinstance(tag, str)):
        raise ProgramError(f"got a message with worker {worker!r} and tag {tag!r}; expected a whole number and a text")
    return int(worker)


async def together(*programs: Coroutine[Any, Any, Any], at_once: int | None = None) -> list[Any]:
    """Run coroutines side by side in waves: what they ask in one round is in flight together.

    A wave over all matrices of a model therefore pays latency once. Rounds are in lock step: the next wave starts
    when every request of the last one is answered. Results come back in the order of the arguments.

    Args:
        at_once: how many are under way, as in a queue of asynchronous tasks; the next begins when one has ended. An
            axis of the mesh then carries one of their collectives at a time, as a communicator does: whoever comes
            second waits for the next wave. None: all of them, and an axis carries what they ask in a round as one.
    """
    results: list[Any] = [None] * len(programs)
    waiting: dict[int, Wave] = {}

    def go_on(i: int, answer: tuple[Any, ...] | None) -> None:
        try:
            waiting[i] = programs[i].send(answer)
        except StopIteration as stop:
            results[i] = stop.value

    begun, most = 0, len(programs) if at_once is None else at_once
    try:
        while True:
            while begun < len(programs) and len(waiting) < most:
                go_on(begun, None)
                begun += 1
            if not waiting:
                break
            asked = dict(waiting) if at_once is None else _one_an_axis(waiting)
            flat, at = await ask_wave(tuple(request for wave in asked.values() for request in wave)), 0
            for i, wave in asked.items():
                del waiting[i]
                go_on(i, flat[at : at + len(wave)])
                at += len(wave)
    finally:
        for program in programs:
            program.close()
    return results


def _one_an_axis(waiting: Mapping[int, Wave]) -> dict[int, Wave]:
    """Return the waves, first come first served, whose collectives are on different axes."""
    busy: set[str] = set()
    chosen = {}
    for i, wave in waiting.items():
        axes = {request.axis.name for request in wave if isinstance(request, Collective)}
        if busy.isdisjoint(axes):
            chosen[i] = wave
            busy |= axes
    return chosen
