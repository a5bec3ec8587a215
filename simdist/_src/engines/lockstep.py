"""The loop that runs synchronous training for a process's simulated workers and records their operations for timing.

Each worker is a coroutine. All advance until they await a *wave*, a tuple of concurrent collectives and computations,
which the loop then executes. Every process runs this loop, and they synchronize only through :meth:`Exchange.swap`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import zip_longest
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, get_args

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.base.errors import InputError, ProgramError, trap_exit
from simdist._src.base.machine.allocator import raise_allocator_thresholds
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SleepOp, StepOps, WaveOps
from simdist._src.clock.communication.event_log import average_metrics
from simdist._src.engines.block_collectives import BlockCollective, LocalGroups, UnequalCollective
from simdist._src.engines.block_memory import BlockMemory
from simdist._src.engines.block_sum import BlockSum
from simdist._src.engines.checkpoint_state import Archive, SavedBlock, StateForm, select_saved_states
from simdist._src.engines.codec_selection import COLLECTIVES, WireCodecs, describe_local, format_request
from simdist._src.engines.ipc.base import Exchange, TensorSpec
from simdist._src.engines.ipc.desync_check import END_OF_STEP, LOCKSTEP_REMEDY, WaveHeader
from simdist._src.engines.payload_encoding import COLLECTIVE_NAMES
from simdist._src.engines.step_metrics import HostCopy, read_observations, to_python_scalar
from simdist._src.worker.program import Axis, MeshShape, Worker
from simdist._src.worker.program.offers import SectionMark, UnitChoice
from simdist._src.worker.program.program import Donation, Program
from simdist._src.worker.program.requests import Collective, Request, Wave
from simdist._src.worker.program.state_serialization import find_device, from_plain, iter_tensors, to_plain
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC, cached_label

#: Called after every wave with the step's timing records so far. It may sleep to delay transfers in real time.
PacingCallback = Callable[[StepOps], None]


class Resolver(ABC):
    """Base class that executes collectives on behalf of this process's simulated workers in synchronous training.

    Attributes:
        step: The current step (0 before the first), which seeds stochastic rounding in codecs.
        wave: How many sets of concurrent operations (*waves*) the workers have completed in this step.
    """

    step: int = 0
    wave: int = 0

    @abstractmethod
    def resolve(self, waves: Sequence[Wave]) -> tuple[list[tuple[Any, ...]], StepOps]:
        """Execute the operations that this process's workers are waiting for, and return ``(results, records)``.

        ``waves[i]`` holds the operations that worker i issued together, and ``results[i]`` has the result of each.
        ``records`` describes the operations for timing, except for collectives that only serve metrics.
        """

    def finish(self) -> None:  # noqa: B027 - not abstract: a single block needs no barrier
        """End the training step with a barrier. Raise ProgramError if another process is not at the step's end."""

    def wave_header(self, wave: Wave) -> WaveHeader:
        """Return a message header that names the step and the pending operations ``wave``, to detect process desync."""
        return WaveHeader(self.step, self.wave, [_kind(request) for request in wave])


def group_by_phase(items: Sequence[Sequence[CollectiveOp | ComputeOp | SleepOp]]) -> StepOps:
    """Group the timing records of concurrent operations into sets that run at the same time, in order.

    ``items[i]`` has the consecutive records of operation i, such as an all-to-all and then an all-gather. For example,
    ``[[a1, a2], [b1]]`` becomes ``((a1, b1), (a2,))``.
    """
    return tuple(tuple(op for op in phase if op is not None) for phase in zip_longest(*items))


def resolve_wave(
    wave: Wave, execute: Callable[[Collective], tuple[Any, Sequence[CollectiveOp]]]
) -> tuple[list[tuple[Any, ...]], StepOps]:
    """Execute the concurrent operations in ``wave``, when one coroutine simulates all workers on stacked tensors.

    Returns ``([outputs], records)``; the list has one item per coroutine. ``outputs`` has each collective's output, and
    None for other operations. ``records`` has the bytes and FLOPs to simulate. ``execute`` runs one collective.
    """
    results: list[tuple[Any, Sequence[CollectiveOp | ComputeOp | SleepOp]]] = [
        execute(request) if isinstance(request, COLLECTIVES) else (None, (describe_local(request),)) for request in wave
    ]
    return [tuple(answer for answer, _ in results)], group_by_phase([ops for _, ops in results])


class BlockResolver(Resolver):
    """Executor of collectives for workers that each run as their own coroutine and pass their own tensor."""

    def __init__(self, mesh: MeshShape, wiring: WireCodecs, exchange: Exchange) -> None:
        self.exchange = exchange
        self.wiring = wiring
        self.local = exchange.blocks[exchange.me]
        self.groups = LocalGroups(mesh, self.local, exchange.blocks, exchange.me, exchange.machines)
        self.memory = BlockMemory(mesh, lambda request: self.wiring.coder(request, self.step))
        unrecorded = cached_label(DIAGNOSTIC, "", "statistics")
        self._all_workers = Axis.from_rank("workers", mesh.workers, self.local[0], unrecorded)
        self._is_recording = True
        self._is_streaming = False

    def resolve(self, waves: Sequence[Any]) -> tuple[list[tuple[Any, ...]], StepOps]:
        if isinstance(waves[0], UnitChoice):
            return [(self._choose_unit(waves),)] * len(waves), ()
        self.memory.clear()
        aligned = self._align_requests(waves)
        header = self.wave_header(waves[0])
        # One collective at a time needs more messages, but only its own receive buffers.
        batches = [[requests] for requests in aligned] if self._is_streaming else [aligned]
        results = [result for batch in batches for result in self._execute(batch, header)]
        record = group_by_phase([ops for _, ops in results]) if self._is_recording else ()
        return [tuple(outputs[i] for outputs, _ in results) for i in range(len(waves))], record

    def _execute(self, batch: Sequence[Any], header: WaveHeader) -> list[tuple[Sequence[Any], Sequence[Any]]]:
        """Execute ``batch[op][worker]`` in one exchange; return each operation's outputs by worker, and its records."""
        items: list[BlockCollective | UnequalCollective | None] = []
        ops: list[Sequence[CollectiveOp | ComputeOp | SleepOp]] = []
        for requests in batch:
            first = requests[0]
            if isinstance(first, COLLECTIVES):
                part = self.groups.start_by_group(requests, self.wiring.coder(first, self.step))
                items.append(part)
                ops.append(part.ops)
            else:
                items.append(None)
                ops.append((describe_local(first),))
        parts = [part for part in items if part]
        sums = [total for part in parts for total in part.sums]
        arrived = exchange_collectives(self.exchange, parts, header, sums)
        columns = [part.compute_outputs(arrived) if part else [None] * len(self.local) for part in items]
        return list(zip(columns, ops, strict=True))

    def _choose_unit(self, choices: Sequence[UnitChoice]) -> int | None:
        self._is_streaming = True
        wanted = [torch.tensor([-1 if choice.wanted is None else choice.wanted], device="cpu") for choice in choices]
        answers, _ = self.resolve([(self._all_workers.all_gather_request(unit, -1),) for unit in wanted])
        chosen = min((index for index in answers[0][0].tolist() if index >= 0), default=None)
        self._is_recording = chosen is None
        return chosen

    def finish(self) -> None:
        self.memory.clear()
        self.exchange.barrier(WaveHeader(self.step, END_OF_STEP))

    def _align_requests(self, waves: Sequence[Wave]) -> list[Any]:
        """Transpose ``waves[worker][op]`` to ``[op][worker]``. Raise ProgramError if the workers' operations differ."""
        first = waves[0]
        for position, wave in enumerate(waves):
            if not _are_alike(wave, first):
                raise ProgramError(
                    f"workers of a lockstep program must issue the same requests: worker {self.local[0]} requested "
                    f"[{_contrast_waves(first, wave)}], worker {self.local[position]} requested "
                    f"[{_contrast_waves(wave, first)}]. {LOCKSTEP_REMEDY}"
                )
        return list(zip(*waves, strict=True))


class PendingCollective(Protocol):
    """A started collective, with the tensors that it sends to and expects from each other process."""

    @property
    def outgoing(self) -> Mapping[int, Sequence[Tensor]]: ...

    @property
    def incoming(self) -> Mapping[int, Sequence[TensorSpec]]: ...


def exchange_collectives(
    exchange: Exchange, parts: Sequence[PendingCollective], header: WaveHeader, sums: Sequence[BlockSum] = ()
) -> dict[int, Iterator[Tensor]]:
    """Exchange tensors with other processes for each collective in ``parts``; return the received tensors by sender.

    This call also completes the reductions in ``sums`` in place, which may take several exchanges. Processes compare
    ``header`` to check that they are at the same collective.
    """
    arrived = remaining = _swap_tensors(exchange, [*sums, *parts], header)
    while sums := [total for total in sums if not total.is_complete]:
        for total in sums:
            total.receive(arrived)
        arrived = _swap_tensors(exchange, sums, header)
    return remaining


def _swap_tensors(
    exchange: Exchange, parts: Sequence[PendingCollective], header: WaveHeader
) -> dict[int, Iterator[Tensor]]:
    outgoing: dict[int, list[Tensor]] = {}
    incoming: dict[int, list[TensorSpec]] = {}
    for part in parts:
        for block, tensors in part.outgoing.items():
            outgoing.setdefault(block, []).extend(tensors)
        for block, specs in part.incoming.items():
            incoming.setdefault(block, []).extend(specs)
    if not (outgoing or incoming):
        return {}
    return {block: iter(tensors) for block, tensors in exchange.swap(outgoing, incoming, header).items()}


def _kind(request: Request) -> str:
    """Describe an operation as text, such as ``all_reduce of 'w' on axis ...``, to check that processes are in sync."""
    if isinstance(request, COLLECTIVES):
        label = request.label
        return f"{COLLECTIVE_NAMES[type(request)]} of {label.tensor!r} on axis {request.axis.name!r} ({label.purpose})"
    return type(request).__name__


def _signature_getter(kind: type) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that maps an operation of class ``kind`` to the tuple of fields on which workers must agree."""
    names = [part.name for part in fields(kind) if part.name not in ("axis", "tensor")]
    if kind in COLLECTIVES:
        names.append("axis.name")
    return attrgetter("__class__", *names)


_SIGNATURE_GETTERS = {kind: _signature_getter(kind) for kind in get_args(Request)}


def _signature(request: Request) -> tuple[Any, ...]:
    return _SIGNATURE_GETTERS[type(request)](request)


def _are_alike(wave: Wave, other: Wave) -> bool:
    """Return whether two workers issued the same operations, ignoring collectives' tensor sizes and encoding costs."""
    if list(map(_signature, wave)) == list(map(_signature, other)):
        return True
    return [_signature(_omit_costs(request)) for request in wave] == [
        _signature(_omit_costs(request)) for request in other
    ]


def _contrast_waves(wave: Wave, other: Wave) -> str:
    """Describe a wave's requests, with the fields that tell them from those of ``other`` if their names do not."""
    texts = list(map(format_request, wave))
    for index, (ours, theirs) in enumerate(zip(wave, other, strict=False)):
        if texts[index] == format_request(theirs) and not _are_alike((ours,), (theirs,)):
            others = _list_fields(theirs)
            differing = (f"{key}={value!r}" for key, value in _list_fields(ours).items() if value != others[key])
            texts[index] += f" with {', '.join(differing)}"
    return "; ".join(texts)


def _list_fields(request: Request) -> dict[str, Any]:
    values = {key: value for key, value in vars(request).items() if key not in ("axis", "tensor")}
    label = values.pop("label", None)
    return values if label is None else values | vars(label)


def _omit_costs(request: Request) -> Request:
    if not isinstance(request, COLLECTIVES):
        return request
    return replace(request, label=replace(request.label, encode=None, decode=None))


@dataclass
class StepOutcome:
    """The result of one training step.

    ``ops`` describes its collectives and computations for the timing simulation. ``report`` has metrics such as the
    loss. ``observations`` has the diagnostics that the training code logged, one dict per logging call.
    ``report`` is the mean of ``worker_reports``, which has one entry for each worker or cohort.
    """

    step: int
    ops: StepOps
    report: dict[str, float | None]
    observations: list[dict[str, Any]] = field(default_factory=list)
    worker_reports: Sequence[Mapping[str, Any]] = field(default=(), compare=False)


#: The number of steps that are launched on a GPU before an earlier one's metrics are read.
LATE_STEPS = 2


class LaunchedStep(NamedTuple):
    """A step that a GPU may still be computing. ``metrics`` has the workers' reports and the first's observations."""

    step: int
    ops: StepOps
    metrics: HostCopy[tuple[list[Mapping[str, Any]], list[dict[str, Any]]]]

    def wait(self) -> StepOutcome:
        """Return the outcome, once the device has computed it."""
        tensors, observations = self.metrics.read()
        reports = [{key: to_python_scalar(value) for key, value in report.items()} for report in tensors]
        mean = dict.fromkeys(reports[0]) | average_metrics(reports)
        return StepOutcome(self.step, self.ops, mean, read_observations(observations), reports)


class LateSteps:
    """The launched steps whose metrics are not read yet, so that a GPU's queue stays full."""

    def __init__(self) -> None:
        self._launched: deque[LaunchedStep] = deque()

    def add(self, step: LaunchedStep) -> list[StepOutcome]:
        """Add the latest step, and return the outcomes that are due, in order. On a CPU, that is its own."""
        self._launched.append(step)
        due = []
        while self._launched and (len(self._launched) > LATE_STEPS or not self._launched[0].metrics.is_late):
            due.append(self._launched.popleft().wait())
        return due

    def drain(self) -> list[StepOutcome]:
        """Return the outcomes of all remaining steps."""
        return [self._launched.popleft().wait() for _ in range(len(self._launched))]


class LockstepBlock:
    """The simulated workers that one process hosts, with their training states and the loop that runs their steps."""

    def __init__(
        self, program: Program, workers: Sequence[Worker], resolver: Resolver, hold: PacingCallback | None = None
    ) -> None:
        self.program = program
        self.workers = workers
        self.resolver = resolver
        self.hold = hold
        self.states: list[Any] = []
        #: The last step that all workers completed. ``states`` are the states after that step.
        self.completed = 0
        #: Lets the next step overwrite ``states`` in place, and records whether it did. None forbids overwriting.
        self._donation: Donation | None = Donation()

    @property
    def intact(self) -> bool:
        """Whether the workers' training states are valid. False if a step failed while updating them in place."""
        return self._donation is None or not self._donation.used

    @trap_exit(ProgramError)
    def start(self) -> None:
        """Create the workers' initial training states, such as parameters and optimizer state."""
        raise_allocator_thresholds()
        self.states, ops = self._drive([self.program.start(worker) for worker in self.workers])
        if any(ops):
            raise ProgramError(
                "a program's start() requested transfers or compute; expected the first request in step 1"
            )

    def launch(self, step: int) -> LaunchedStep:
        """Run one training step on this process's workers, without waiting for the device."""
        self.resolver.step = step
        for worker in self.workers:
            worker.observations.clear()
        self.program.accept_donation(self._donation, step)
        with disable_full_gc():
            results, ops = self._drive(
                [self.program.step(worker, old, step) for worker, old in zip(self.workers, self.states, strict=True)],
                self.hold,
            )
        self.resolver.finish()
        self.states = [state for state, _ in results]
        self.completed = step
        self._donation = Donation()
        return LaunchedStep(step, ops, HostCopy(([report for _, report in results], self.workers[0].observations)))

    def save(self, workers: range) -> bytes:
        """Return as bytes the training states of this process's ``workers`` (global ranks) after the last step.

        Raises ProgramError if a state has a type that a checkpoint cannot hold.
        """
        return self.export(workers).to_bytes()

    def export(self, workers: range) -> SavedBlock:
        """Return what :meth:`save` serializes. It shares the tensors of the training states."""
        return SavedBlock(workers, self._form, [to_plain(state) for state in self.states])

    def restore(self, blocks: Sequence[Archive], workers: range, step: int) -> None:
        """Load the training states of this process's ``workers`` (global ranks) from a checkpoint taken after ``step``.

        ``blocks`` are the checkpoint's serialized parts; only those with these workers are required. Call :meth:`start`
        first. Raises InputError if the checkpoint belongs to different workers or different training code.
        """
        device = find_device(self.states)
        # The initial states only provide the structure, so free them before reading.
        self.states = [from_plain(state, tree_map_only(Tensor, _drop_values, to_plain(state))) for state in self.states]
        saved = select_saved_states(blocks, workers, self._form, device)
        try:
            self.states = [from_plain(like, plain) for like, plain in zip(self.states, saved, strict=True)]
        except ProgramError as error:
            raise InputError(f"the checkpoint does not fit this program: {error}") from error
        self.completed = step
        # Restored tensors may share memory, and then the next step must not update them in place.
        addresses = [x.untyped_storage().data_ptr() for x in iter_tensors(self.states) if x.numel() > 1]
        self._donation = Donation() if len(set(addresses)) == len(addresses) else None

    @property
    def _form(self) -> StateForm:
        return "cohort" if self.workers[0].index is None else "workers"

    def parameters(self) -> dict[str, Tensor]:
        """Return the full model parameters as seen by this process's first worker."""
        return self.workers[0].ops.plain(self.list_parameters()[0])

    def list_parameters(self) -> list[dict[str, Tensor]]:
        """Return each local worker's unsharded parameters by name. Workers simulated as one batch share one dict."""
        models, *parts = self.iter_parameters()
        for part in parts:
            models = [model | values for model, values in zip(models, part, strict=True)]
        return models

    def iter_parameters(self) -> Iterator[list[dict[str, Tensor]]]:
        """Yield :meth:`list_parameters` in parts.

        In place of a tensor, a program may return an async function that gathers it, which is a part of its own.
        """
        models, _ = self._drive(
            [self.program.parameters(worker, state) for worker, state in zip(self.workers, self.states, strict=True)]
        )
        deferred = dict.fromkeys(name for name, x in (models[0] or {}).items() if callable(x))
        yield [model and {name: x for name, x in model.items() if name not in deferred} for model in models]
        for name in deferred:
            yield [{name: x} for x in self._drive([model.pop(name)() for model in models])[0]]

    @trap_exit(ProgramError)
    def _drive(
        self, programs: Sequence[Coroutine[Any, Any, Any]], hold: PacingCallback | None = None
    ) -> tuple[list[Any], StepOps]:
        """Run ``programs``, one coroutine per worker, to completion; return their results and the timing records.

        Collectives execute once all workers await them. After each set of concurrent operations, ``hold`` is called
        with the records so far. It may sleep to slow the run down to the simulated time.
        """
        answers: list[Any] = [None] * len(programs)
        record: list[WaveOps] = []
        section: int | None = None
        try:
            self.resolver.wave = 0
            while True:
                waves = []
                results = []
                for program, answer in zip(programs, answers, strict=True):
                    try:
                        waves.append(program.send(answer))
                    except StopIteration as stop:
                        results.append(stop.value)
                if results and waves:
                    raise ProgramError(
                        f"{len(results)} of {len(programs)} workers ended their step while the others still request "
                        f"[{'; '.join(map(format_request, waves[0]))}]; expected the same sequence of requests on all "
                        "workers"
                    )
                if results:
                    return results, tuple(record)
                if not isinstance(waves[0], SectionMark):
                    answers, ops = self.resolver.resolve(waves)
                    self.resolver.wave += 1
                elif waves[0].record is None:
                    answers, ops = [(None,)], ()
                    section = len(record)
                else:
                    answers, ops = [(tuple(record[section:]),)], waves[0].record
                    del record[section:]
                    section = None
                record.extend(ops)
                if ops and hold is not None and section is None:
                    hold(tuple(record))
        finally:
            for program in programs:
                program.close()


def _drop_values(x: Tensor) -> Tensor:
    return x.new_empty((0,) * x.ndim)
