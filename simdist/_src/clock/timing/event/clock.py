"""Event-driven simulated clock for asynchronous workers, with one clock per worker.

Workers submit *waves*: sets of operations that are in flight together. A worker submits one wave at a time if its next
action depends on the result, or else a whole step, whose waves may overlap. Both become a graph of tasks with
dependencies, which runs under these rules:

- A collective starts in a process group once its last rank has issued it. The k-th collective on a mesh axis must be
  the same on all ranks of the group.
- Collectives of one task that start together are fused: their payloads add up, latency is paid once, and they end
  together. Each still has its own event and row in the communication log.
- Non-blocking collectives run in the background and may outlast the step; only a ``wait`` depends on them.
- Messages go through :mod:`simdist._src.clock.timing.event.mailbox` and are decoded when the rest of their wave has
  finished.
- Collectives that only collect diagnostics synchronize workers but take no time.

Times are in seconds. The wall clock is never read, and ties are broken by (time, worker, counter).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache, partial, reduce
from itertools import accumulate, chain
from operator import add

from simdist._src.base.errors import DeadlockError
from simdist._src.clock.communication.algorithms.base import Collectives, Plan
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps, WaveOps
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.collectives.selection import AlgorithmSelector
from simdist._src.clock.timing.compute.kernel_contention import ContentionModel
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.collective_transfers import (
    CollectiveLauncher,
    DetachedCollectives,
    check_root,
    mismatch_error,
)
from simdist._src.clock.timing.event.executor import GraphExecutor
from simdist._src.clock.timing.event.mailbox import Mailbox
from simdist._src.clock.timing.event.shared_buckets import SharedBuckets
from simdist._src.clock.timing.event.submissions import (
    PendingCollective,
    PreparedWaves,
    Submission,
    WavePatterns,
    describe_blocked,
    prepare_waves,
)
from simdist._src.clock.timing.event.transport import SimulatedTransport
from simdist._src.clock.timing.event.types import Event, OpPosition, OpResult, Wakeup, WorkerUsage
from simdist._src.clock.timing.graph import step_items
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.overlap import NoOverlap, Overlap
from simdist._src.clock.timing.overlap.bucket_choice import fix_buckets
from simdist._src.worker.program.mesh_shape import MeshShape

__all__ = ["Event", "EventClock", "OpPosition", "OpResult", "Wakeup"]


class EventClock(GraphExecutor):
    """Discrete-event simulator that times the operations submitted by asynchronous workers.

    Args:
        network: routes and links between the workers.
        mesh: number of replicas, of shards and optionally of stages.
        collectives: the collective algorithm, or a rule (such as NCCL's) that selects one per collective.
        compute: model of the workers' compute times.
        start: start time of each worker (default: zero).
        carrier: transport for messages (default: simulated over the network's links).
        overlap: policy for overlapping communication with computation.
        planner, graphs: the algorithm selector if it has been built, and the task graphs of earlier simulations.

    Attributes:
        events: completed events that :meth:`pop_events` has not returned yet, in order of completion.
        detached: the non-blocking collectives.
        buckets: by step, the number that ``overlap.buckets: auto`` took, if it took one.
        straggles_by_step: whether straggler models count a worker's training steps instead of its submissions.
        report_computation_until: computations and sleeps that start at this time or later produce no events.
        reported_workers: the only workers whose computations and sleeps produce events; None for all.
    """

    straggles_by_step = False
    report_computation_until = math.inf
    reported_workers: frozenset[int] | None = None

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, ...],
        collectives: Collectives,
        compute: ComputeModel,
        start: Sequence[float] | None = None,
        carrier: SimulatedTransport | None = None,
        overlap: Overlap | None = None,
        planner: AlgorithmSelector | None = None,
        graphs: GraphCache | None = None,
    ) -> None:
        count = MeshShape(*mesh).workers
        assert network.workers == count == compute.workers
        super().__init__(count, carrier or SimulatedTransport(network))
        self.events: list[Event] = []
        self.network = network
        self._graphs = graphs
        self._planner = planner or AlgorithmSelector(network, mesh, collectives)
        self._groups = self._planner.groups
        self._compute = compute
        self._overlap = overlap or NoOverlap()
        self.buckets: dict[int, int] = {}
        self._shared_buckets = SharedBuckets(network, mesh, collectives, compute, self._overlap, graphs)
        self._contention = ContentionModel(self._planner, compute)
        self._prepared = lru_cache(maxsize=4096)(self._prepare)
        self._patterns = WavePatterns()
        self._slowness = lru_cache(maxsize=256)(compute.slowness_at_step)
        self._passes: tuple[ComputeOp, ...] = ()
        self._mailbox = Mailbox(network, self._carrier, collectives.meets, self._count_in_flight)
        self._clocks = [0.0] * count if start is None else [float(time) for time in start]
        self._usage = [WorkerUsage() for _ in range(count)]
        # Per worker: the number of waves, of waves that compute, and of collectives by axis.
        self._waves, self._computed = [0] * count, [0] * count
        self._last_trained = [0] * count
        self._issued = [Counter[str]() for _ in range(count)]
        self._submissions: dict[int, Submission] = {}
        self._complete: set[int] = set()
        #: Collectives that are still missing ranks, by (axis, first worker of the group, sequence number).
        self._gathering: dict[tuple[str, int, int], PendingCollective] = {}
        self._launcher = self._make_launcher()
        self.detached = DetachedCollectives(self._launcher, self._carrier, lambda event: self.events.append(event))

    @property
    def now(self) -> float:
        """The current simulated time in seconds."""
        return self._carrier.now

    def clock(self, worker: int) -> float:
        """Return the simulated time at which the worker's last submitted operations completed, or its start time."""
        return self._clocks[worker]

    def pop_events(self) -> list[Event]:
        """Return and clear the events completed since the last call, in order of completion."""
        taken, self.events = self.events, []
        return taken

    def compute_seconds(self, worker: int) -> float:
        """Return the worker's total compute time so far."""
        return self._usage[worker].busy

    def hidden_seconds(self, worker: int) -> float:
        """Return the part of the worker's compute time that overlapped with its communication."""
        return self._usage[worker].hidden

    def submit(self, worker: int, ops: WaveOps, step: int = 1) -> int:
        """Submit a set of operations that a worker issues together, and return how many sets it issued before.

        They start at the worker's current time, and it must have none pending. A worker woken by :meth:`advance` must
        submit its next ones, if any, before the next call to :meth:`advance`. For straggler models, each submission
        that computes counts as one step, unless :attr:`straggles_by_step` is set.

        Raises:
            ProgramError: if a collective differs from the one issued by the other ranks of its process group, or a
                message is sent to a worker that does not exist.
        """
        number = self._waves[worker]
        if not self.straggles_by_step:
            self._computed[worker] += any(isinstance(op, ComputeOp) for op in ops)
        elif any(isinstance(op, ComputeOp) and op.work == "training" for op in ops):
            self._computed[worker] += step != self._last_trained[worker]
            self._last_trained[worker] = step
        self._submit(worker, (ops,), step, max(1, self._computed[worker]), len(ops))
        return number

    def submit_step(self, worker: int, waves: StepOps, step: int) -> None:
        """Submit a worker's whole training step at once, as ``waves``: consecutive sets of concurrent operations.

        The operations return no results. The step number ``step`` selects the straggler slowdown.
        """
        self._submit(worker, waves, step, step, 0)

    def skip_to(self, worker: int, wave: int) -> None:
        """Move a worker to the current time, with ``wave`` sets of operations counted as issued so far."""
        self._waves[worker], self._clocks[worker] = wave, self.now

    def advance(self, more_to_come: bool = False) -> list[Wakeup]:
        """Advance to the next time at which a worker's submission completes, and return the woken workers in order.

        Returns an empty list if no worker is waiting; all in-flight messages have arrived by then.

        Args:
            more_to_come: whether other workers will still submit operations. If so, an empty list is returned instead
                of reporting a deadlock.

        Raises:
            DeadlockError: if workers are waiting but no further event can occur.
        """
        while True:
            self._process_due_events()
            if self._mailbox.match_receives():
                continue
            if self._complete:
                return [self._wake(worker) for worker in sorted(self._complete)]
            if not self._carrier.skip_to_next_event():
                if self._submissions and not more_to_come:
                    raise DeadlockError(
                        f"deadlock at {self.now:.6g} simulated seconds: "
                        + "; ".join(describe_blocked(self._submissions))
                    )
                return []

    def release(self) -> None:
        """Start all messages that still wait for a matching receive; see :meth:`Mailbox.release`."""
        self._mailbox.release()

    # -- graphs -----------------------------------------------------------------------------------------------------

    def _prepare(self, patterns: tuple[int, ...]) -> tuple[PreparedWaves, int | None]:
        waves = tuple(self._patterns.waves[number] for number in patterns)
        self._passes = self._compute.check_same_passes(waves, self._passes)
        buckets = self._shared_buckets.choose(waves)
        overlap = fix_buckets(self._overlap, buckets)
        return prepare_waves(waves, overlap, self._compute, self._contention, self._graphs), buckets

    def _submit(self, worker: int, waves: StepOps, step: int, turn: int, answered: int) -> None:
        assert worker not in self._submissions, f"worker {worker} is already waiting"
        assert self._clocks[worker] >= self.now, (
            f"worker {worker} is {self.now - self._clocks[worker]} s behind the clock"
        )
        prepared, buckets = self._prepared(tuple(map(self._patterns.number, waves)))
        if buckets:
            self.buckets[step] = buckets
        slowness, wave = self._slowness(turn)[worker], self._waves[worker]
        answers = dict.fromkeys(OpPosition(worker, wave, item) for item in range(answered))
        self._submissions[worker] = Submission(worker, step, wave, waves, prepared, slowness, answers)
        self._waves[worker] += len(waves)
        graph, seconds = prepared.costs.graph, prepared.costs.scale_worker_durations(worker, slowness).tolist()
        begin = partial(self._launch, worker, graph, seconds) if graph.tasks else partial(self._complete.add, worker)
        if self._clocks[worker] > self.now:
            self._carrier.call_at(self._clocks[worker], begin)
        else:
            begin()
            self._begin_ready()

    def _wake(self, worker: int) -> Wakeup:
        self._complete.discard(worker)
        self._clocks[worker] = self.now
        waiting = self._submissions.pop(worker)
        if waiting.prepared.asked:
            self._issued[worker].update(waiting.prepared.asked)
        return Wakeup(worker, self.now, tuple(waiting.answers.values()))

    def _begin(self, worker: int, number: int) -> None:
        running, waiting = self._running[worker], self._submissions[worker]
        if running.graph.tasks[number].computes:
            self._usage[worker].change(self.now, computing=1)
        # One timer serves a chain of tasks, unless results are returned: they may depend on the order of equal timers.
        if (last := waiting.prepared.chains.get(number)) is not None and not waiting.answers:
            times = list(accumulate(running.seconds[number : last + 1], initial=self.now))
            self._carrier.call_at(times[-1], partial(self._end_chain, worker, number, times))
        elif (tags := waiting.prepared.background.transfers.get(number)) is not None:
            self._detach(worker, number, tags)
        elif (tag := waiting.prepared.background.waits.get(number)) is not None:
            self.detached.wait(worker, tag, partial(self._end, worker, number, self.now))
        else:
            super()._begin(worker, number)

    def _end_chain(self, worker: int, first: int, times: Sequence[float]) -> None:
        """End consecutive compute tasks from index ``first``, given the start of each and the end of the last."""
        running, usage, last = self._running[worker], self._usage[worker], first + len(times) - 2
        usage.busy = reduce(add, running.seconds[first:last], usage.busy)
        if self._reports(worker, times[0]):
            for number, start, end in zip(range(first, last), times, times[1:], strict=False):
                self._report_local_task(worker, number, start, end)
        running.remaining -= last - first
        for later in chain.from_iterable(running.graph.dependents[first:last]):
            running.pending_deps[later] -= later > last  # never to zero, since such tasks also follow the last one
        self._end(worker, last, times[-2])

    def _on_task_end(self, worker: int, number: int, begun: float) -> None:
        running, waiting, usage = self._running[worker], self._submissions[worker], self._usage[worker]
        if running.graph.tasks[number].computes:
            usage.change(self.now, computing=-1)
            if number in waiting.prepared.costs.kernels:
                usage.hidden -= running.seconds[number]
            else:
                usage.busy += running.seconds[number]
        if waiting.talks.pop(number, None) is None and self._reports(worker, begun):
            self._report_local_task(worker, number, begun, self.now)
        if not running.remaining:
            self._complete.add(worker)

    def _reports(self, worker: int, start: float) -> bool:
        workers = self.reported_workers
        return start < self.report_computation_until and (workers is None or worker in workers)

    def _report_local_task(self, worker: int, number: int, start: float, end: float) -> None:
        task, waiting = self._running[worker].graph.tasks[number], self._submissions[worker]
        if task.places and start < self.report_computation_until:
            kind, place = "compute" if task.computes else "sleep", waiting.place(task.places[0])
            self.events.append(Event(task.ops[0], kind, (place,), start, end, step=waiting.step))

    def _count_in_flight(self, worker: int, change: int) -> None:
        self._usage[worker].change(self.now, talking=change)

    def _communicate(self, worker: int, number: int) -> None:
        task, waiting = self._running[worker].graph.tasks[number], self._submissions[worker]
        op, place = task.collective or waiting.message_op(number), waiting.place(task.places[0])
        joined = waiting.talks[number] = []
        if isinstance(op, SendOp):
            self._mailbox.send(op, place, partial(self._on_delivered, waiting, number, op, place, self.now))
            if not op.wait:
                self._end(worker, number, self.now)
        elif isinstance(op, ReceiveOp):
            give_up = partial(self._end, worker, number, self.now)
            self._mailbox.receive(worker, op, partial(self._on_received, number, op, place, self.now), give_up)
        else:
            for at, part in zip(task.places, task.ops, strict=True):
                assert isinstance(part, CollectiveOp)
                joined.append(self._join(worker, number, at, part))
            if fused := [collective for collective in joined if len(collective.present) == len(collective.group)]:
                on_end = partial(self._on_collective_end, fused)
                self._launcher.start([part.op for part in fused], fused[0].group, task.is_diagnostic, on_end)

    # -- collectives ------------------------------------------------------------------------------------------------

    def _make_launcher(self) -> CollectiveLauncher:
        return CollectiveLauncher(self._planner, self._carrier, self._count_in_flight)

    def _list_ranks(self, axis: str, worker: int) -> tuple[int, ...]:
        return self._groups.group_of(axis, worker)

    def _join(self, worker: int, number: int, at: step_items.StepPosition, op: CollectiveOp) -> PendingCollective:
        group = self._list_ranks(op.axis, worker)
        if op.root:
            check_root(op, worker, len(self._groups.group_of(op.axis, worker)))
        turn = self._issued[worker][op.axis] + self._submissions[worker].prepared.turns[at, number]
        collective = self._gathering.setdefault((op.axis, group[0], turn), PendingCollective(op, group, turn))
        if collective.op != op:
            raise mismatch_error(next(iter(collective.present)), collective.op, worker, op, turn)
        collective.present[worker] = number, at
        if len(collective.present) == len(group):
            del self._gathering[op.axis, group[0], turn]
        return collective

    def _detach(self, worker: int, number: int, tags: frozenset[int]) -> None:
        """Issue the non-blocking collectives of a task, which ends at once."""
        task, waiting = self._running[worker].graph.tasks[number], self._submissions[worker]
        ops = tuple(op for op in task.ops if isinstance(op, CollectiveOp))
        turn = self._issued[worker][ops[0].axis] + waiting.prepared.turns[task.places[0], number]
        group, places = self._list_ranks(ops[0].axis, worker), list(map(waiting.place, task.places))
        self.detached.issue(ops, group, turn, places, tags, waiting.step, waiting.prepared.background.by_axis)
        waiting.talks[number] = []
        self._end(worker, number, self.now)

    def _on_collective_end(self, fused: Sequence[PendingCollective], start: float, plan: Plan) -> None:
        for collective in fused:
            self._record_event(collective, start, plan)
        for worker in fused[0].group:
            for collective in fused:
                number, talks = collective.present[worker][0], self._submissions[worker].talks
                talks[number].remove(collective)
                if not talks[number]:
                    self._end(worker, number, start)

    def _record_event(self, collective: PendingCollective, start: float, plan: Plan) -> None:
        """Record a finished collective's event.

        If it was split, as into DDP buckets, one event is recorded after the last part, with the largest part's
        algorithm.
        """
        places = tuple(self._submissions[worker].place(collective.present[worker][1]) for worker in collective.group)
        first = self._submissions[collective.group[0]]
        wave, item = at = collective.present[first.worker][1]
        whole = first.prepared.costs.graph.step[wave][item]
        event = Event(whole, "collective", places, start, self.now, turn=collective.turn, plan=plan, step=first.step)
        parts = first.carried.setdefault(at, [])
        parts.append((collective.op.payload_bytes, event))
        if len(parts) == first.prepared.parts[at]:
            if len(parts) > 1:
                event = replace(event, start=parts[0][1].start, plan=max(parts, key=lambda part: part[0])[1].plan)
            self.events.append(event)
            for place in places:
                self._submissions[place.worker].answer(place, event)

    # -- messages ---------------------------------------------------------------------------------------------------

    def _on_delivered(
        self, waiting: Submission, number: int, op: SendOp, place: OpPosition, start: float, departure: float | None
    ) -> None:
        self.events.append(
            event := Event(op, "send", (place,), start, self.now, step=waiting.step, departure=departure)
        )
        if op.wait:
            waiting.answer(place, event)
            self._end(place.worker, number, start)

    def _on_received(
        self, number: int, op: ReceiveOp, place: OpPosition, start: float, sent: SendOp, source: OpPosition
    ) -> None:
        running, waiting = self._running[place.worker], self._submissions[place.worker]
        if sent.decode is not None:
            decoding = running.graph.dependents[number][0]  # every wave with a receive ends in a decode task
            device = self._compute.get_worker_model(waiting.worker)
            running.seconds[decoding] += device.coding_seconds((sent.decode,)) * waiting.slowness
        self.events.append(Event(op, "receive", (place,), start, self.now, step=waiting.step))
        waiting.answer(place, source)
        self._end(place.worker, number, start)
