"""The virtual clock of workers that ask for different things: descriptors in, times out, one clock per worker.

Workers hand in *waves*, items that are in flight together: one at a time where what comes next depends on the answer,
else a whole step, whose waves may overlap. Either becomes a graph of tasks as a lock-step step does. Beyond that:

- A collective starts, group by group, when its last member has asked for it. The k-th collective that each member of
  a group asks for on an axis must be the same one.
- Fusion: collectives of one task that a group starts together run as one schedule. Their payloads add up, latency is
  paid once, they start and end together. Each still is an event, and a ledger row, of its own.
- Messages go by :mod:`simdist.timing.event.mailbox`; what a wave has received is decoded when the rest of it is over.
- Collectives for diagnostics synchronise, but take no time.

Times are seconds as floats. Nothing here reads a wall clock; ties go by (time, worker, counter).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial

from simdist.communication.algorithms.base import Collectives, Plan
from simdist.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp, StepOps, WaveOps, phases_of
from simdist.errors import DeadlockError, ProgramError
from simdist.network.network import Network
from simdist.timing.collectives import tcp_slow_start
from simdist.timing.collectives.segments import Segments
from simdist.timing.collectives.selection import Planner
from simdist.timing.compute.contention import Contention
from simdist.timing.compute.model import ComputeModel
from simdist.timing.event.executor import Executor
from simdist.timing.event.mailbox import Post
from simdist.timing.event.transport import Carrier
from simdist.timing.event.types import Answer, Event, Place, Usage, Woken, op_detail, op_name, worker_list
from simdist.timing.graph import step_items
from simdist.timing.graph.task_durations import Costed, costed
from simdist.timing.overlap import NoOverlap, Overlap

__all__ = ["Answer", "Event", "Place", "Timeline", "Woken"]


@dataclass(frozen=True)
class _Prepared:
    """Some waves as tasks, whoever asks for them and when.

    Attributes:
        origins: for each wave of the graph, which of the waves it is a phase of, and the index of its first item there.
        turns: of the collective at a place in a task: how many the program asks for before it on its axis.
        asked: how many these are in all, by axis.
        parts: in how many tasks the collective at a place travels.
    """

    costs: Costed
    origins: list[step_items.Place]
    turns: dict[tuple[step_items.Place, int], int]
    asked: Counter[str]
    parts: Counter[step_items.Place]


@dataclass(slots=True)
class _Waiting:
    """What a worker has handed in: in which ``step``, from which ``wave`` on, and what has come of it so far.

    Attributes:
        talks: tasks under way that involve others, with their collectives that are not over.
        carried: of a collective that travels in parts, the bytes and the event of each.
    """

    worker: int
    step: int
    wave: int
    prepared: _Prepared
    slowness: float
    answers: dict[Place, Answer]
    talks: dict[int, list[_Collective]] = field(default_factory=dict)
    carried: dict[step_items.Place, list[tuple[int, Event]]] = field(default_factory=dict)

    def place(self, at: step_items.Place) -> Place:
        """Return where an item of the graph stands in the worker's program."""
        wave, first = self.prepared.origins[at[0]]
        return Place(self.worker, self.wave + wave, first + at[1])

    def answer(self, place: Place, answer: Answer) -> None:
        if place in self.answers:
            self.answers[place] = answer


@dataclass(slots=True, eq=False)
class _Collective:
    """One of a group; ``present``: the members that have asked for it, with their task and its place in their graph."""

    op: CollectiveOp
    group: tuple[int, ...]
    turn: int
    present: dict[int, tuple[int, step_items.Place]] = field(default_factory=dict)


class Timeline(Executor):
    """Times of waves handed in by workers, as they come.

    Args:
        network: routes and links between the workers.
        mesh: (replicas, shards).
        collectives: how groups carry out collectives.
        compute: how long workers compute.
        start: when each worker begins (default: all at zero).
        carrier: what carries messages (default: the network's links).
        overlap: what of a step may run at the same time.

    Attributes:
        events: what is over and has not been taken yet, in order of completion.
    """

    def __init__(
        self,
        network: Network,
        mesh: tuple[int, int],
        collectives: Collectives,
        compute: ComputeModel,
        start: Sequence[float] | None = None,
        carrier: Carrier | None = None,
        overlap: Overlap | None = None,
    ) -> None:
        count = mesh[0] * mesh[1]
        assert network.workers == count == compute.workers
        super().__init__(count, carrier or Carrier(network))
        self.events: list[Event] = []
        self._planner = Planner(network, mesh, collectives)
        self._groups = self._planner.groups
        self._compute = compute
        self._overlap = overlap or NoOverlap()
        self._contention = Contention(network, self._planner, compute)
        self._prepared = lru_cache(maxsize=4096)(self._prepare)
        self._passes: tuple[ComputeOp, ...] = ()
        self._post = Post(network, self._carrier, collectives.meets, self._on_wire)
        self._clocks = [0.0] * count if start is None else [float(time) for time in start]
        self._usage = [Usage() for _ in range(count)]
        # per worker: its waves so far, those of them that computed, and its collectives by axis
        self._waves, self._computed = [0] * count, [0] * count
        self._asked = [Counter[str]() for _ in range(count)]
        self._waiting: dict[int, _Waiting] = {}
        self._complete: set[int] = set()
        #: by (axis, group's first worker, turn): who is there
        self._gathering: dict[tuple[str, int, int], _Collective] = {}
        #: by (axis, group's first worker, op): when one was over last
        self._used: dict[tuple[str, int, str], float] = {}

    @property
    def now(self) -> float:
        """The current instant in seconds."""
        return self._carrier.now

    def clock(self, worker: int) -> float:
        """Return when the worker last woke."""
        return self._clocks[worker]

    def take(self) -> list[Event]:
        """Return what is over since the last call, in order of completion, and forget it."""
        taken, self.events = self.events, []
        return taken

    def compute_seconds(self, worker: int) -> float:
        """Return how long the worker has been busy computing, in all."""
        return self._usage[worker].busy

    def hidden_seconds(self, worker: int) -> float:
        """Return for how much of that time something of the worker's was on the network."""
        return self._usage[worker].hidden

    def submit(self, worker: int, ops: WaveOps, step: int = 1) -> int:
        """Let a worker that is awake wait for a wave, from its own current time on; return the wave's number.

        A worker that :meth:`advance` has woken hands in its next wave before the next call of it, or never. Each wave
        that computes is one turn of a worker that straggles.

        Raises:
            ProgramError: when a collective differs from what the other members of its group ask for, or a message
                goes to a worker that does not exist.
        """
        number = self._waves[worker]
        self._computed[worker] += any(isinstance(op, ComputeOp) for op in ops)
        self._hand_in(worker, (ops,), step, max(1, self._computed[worker]), len(ops))
        return number

    def submit_step(self, worker: int, waves: StepOps, step: int) -> None:
        """The same for all waves of a step, which get no answers; workers straggle by the step."""
        self._hand_in(worker, waves, step, step, 0)

    def advance(self) -> list[Woken]:
        """Move to the next instant at which all that a worker waits for is over; return who wakes, in worker order.

        Returns an empty list when nobody waits any more; messages still under way have arrived then.

        Raises:
            DeadlockError: when workers wait and nothing can happen any more.
        """
        while True:
            self._settle()
            if self._post.hand_out():
                continue
            if self._complete:
                return [self._wake(worker) for worker in sorted(self._complete)]
            upcoming = self._carrier.next_time()
            if upcoming is None:
                if self._waiting:
                    raise DeadlockError(f"deadlock at {self.now:.6g} simulated seconds: " + "; ".join(self._reasons()))
                return []
            self._carrier.now = upcoming

    def release(self) -> None:
        """See :meth:`Post.release`."""
        self._post.release()

    # -- graphs -----------------------------------------------------------------------------------------------------

    def _prepare(self, waves: StepOps) -> _Prepared:
        step: list[WaveOps] = []
        origins: list[step_items.Place] = []
        for number, wave in enumerate(waves):
            step += (phases := phases_of(wave))
            origins += [(number, phase * len(wave)) for phase in range(len(phases))]
        self._passes = self._compute.same_passes(waves, self._passes)
        costs = costed(tuple(step), self._overlap, self._compute, self._contention)
        tasks, turns, asked = enumerate(costs.graph.tasks), {}, Counter[str]()
        # in the program's order, whatever overlaps
        for at, number, axis in sorted((at, n, t.collective.axis) for n, t in tasks if t.collective for at in t.places):
            turns[at, number] = asked[axis]
            asked[axis] += 1
        return _Prepared(costs, origins, turns, asked, Counter(at for at, _ in turns))

    def _hand_in(self, worker: int, waves: StepOps, step: int, turn: int, answered: int) -> None:
        assert worker not in self._waiting, f"worker {worker} already waits"
        assert self._clocks[worker] >= self.now, f"worker {worker} slept through {self.now - self._clocks[worker]} s"
        prepared, slowness, wave = self._prepared(waves), self._compute.slowness_in(turn)[worker], self._waves[worker]
        answers = dict.fromkeys(Place(worker, wave, item) for item in range(answered))
        self._waiting[worker] = _Waiting(worker, step, wave, prepared, slowness, answers)
        self._waves[worker] += len(waves)
        graph, seconds = prepared.costs.graph, prepared.costs.on_workers([slowness])[:, 0].tolist()
        begin = partial(self._launch, worker, graph, seconds) if graph.tasks else partial(self._complete.add, worker)
        if self._clocks[worker] > self.now:
            self._carrier.at(self._clocks[worker], begin)
        else:
            begin()
            self._begin_ready()

    def _wake(self, worker: int) -> Woken:
        self._complete.discard(worker)
        self._clocks[worker] = self.now
        waiting = self._waiting.pop(worker)
        self._asked[worker].update(waiting.prepared.asked)
        return Woken(worker, self.now, tuple(waiting.answers.values()))

    def _begin(self, worker: int, number: int) -> None:
        if self._running[worker].graph.tasks[number].computes:
            self._usage[worker].change(self.now, computing=1)
        super()._begin(worker, number)

    def _ended(self, worker: int, number: int, begun: float) -> None:
        running, waiting, usage = self._running[worker], self._waiting[worker], self._usage[worker]
        task = running.graph.tasks[number]
        if task.computes:
            usage.change(self.now, computing=-1)
            if number in waiting.prepared.costs.kernels:
                usage.hidden -= running.seconds[number]
            else:
                usage.busy += running.seconds[number]
        if waiting.talks.pop(number, None) is None and task.places:
            kind, place = "compute" if task.computes else "sleep", waiting.place(task.places[0])
            self.events.append(Event(task.ops[0], kind, (place,), begun, self.now, step=waiting.step))
        if not running.left:
            self._complete.add(worker)

    def _on_wire(self, worker: int, change: int) -> None:
        self._usage[worker].change(self.now, talking=change)

    def _talk(self, worker: int, number: int) -> None:
        task, waiting = self._running[worker].graph.tasks[number], self._waiting[worker]
        op, place = task.ops[0], waiting.place(task.places[0])
        joined = waiting.talks[number] = []
        if isinstance(op, SendOp):
            self._post.send(op, place, partial(self._delivered, waiting, number, op, place, self.now))
            if not op.wait:
                self._end(worker, number, self.now)
        elif isinstance(op, ReceiveOp):
            self._post.receive(worker, op, partial(self._taken, number, op, place, self.now))
        else:
            for at, part in zip(task.places, task.ops, strict=True):
                assert isinstance(part, CollectiveOp)
                joined.append(self._join(worker, number, at, part))
            if fused := [one for one in joined if len(one.present) == len(one.group)]:
                self._start(fused, task.free)

    # -- collectives ------------------------------------------------------------------------------------------------

    def _join(self, worker: int, number: int, at: step_items.Place, op: CollectiveOp) -> _Collective:
        group = self._groups.of(op.axis, worker)
        if not 0 <= op.root < len(group):
            raise ProgramError(
                f"worker {worker} asks for {op_name(op)} from root {op.root}; expected 0 to {len(group) - 1}"
            )
        turn = self._asked[worker][op.axis] + self._waiting[worker].prepared.turns[at, number]
        collective = self._gathering.setdefault((op.axis, group[0], turn), _Collective(op, group, turn))
        if collective.op != op:
            raise ProgramError(
                f"worker {next(iter(collective.present))} asks for {op_detail(collective.op)}, but worker {worker} of "
                f"the same group asks for {op_detail(op)}; as number {turn + 1} on the axis {op.axis} all members must "
                "ask for the same collective"
            )
        collective.present[worker] = number, at
        if len(collective.present) == len(group):
            del self._gathering[op.axis, group[0], turn]
        return collective

    def _start(self, fused: list[_Collective], free: bool) -> None:
        op, group = fused[0].op, fused[0].group
        index = self._groups.by_axis[op.axis].index(group)
        what = op.axis, op.op, 0 if free else sum(one.op.payload_bytes for one in fused), op.root
        segments = Segments((), 1) if free else self._planner.segments(*what, index)
        rested = self.now - self._used.get((op.axis, group[0], op.op), -math.inf) > tcp_slow_start.REST
        wait = float(self._planner.windows(*what)[index]) if rested and not free else 0.0
        for worker in group:
            self._on_wire(worker, 1)
        over = partial(self._carried, fused, self.now, self._planner.plans(*what)[index])
        self._carrier.after(wait, partial(self._carrier.collective, group, segments, over))

    def _carried(self, fused: Sequence[_Collective], start: float, plan: Plan) -> None:
        op, group = fused[0].op, fused[0].group
        self._used[op.axis, group[0], op.op] = self.now
        for collective in fused:
            self._tell(collective, start, plan)
        for worker in group:
            self._on_wire(worker, -1)
            for collective in fused:
                number, talks = collective.present[worker][0], self._waiting[worker].talks
                talks[number].remove(collective)
                if not talks[number]:
                    self._end(worker, number, start)

    def _tell(self, collective: _Collective, start: float, plan: Plan) -> None:
        """Make an event of a collective; of one that travels in parts after the last, with the plan of the largest."""
        places = tuple(self._waiting[worker].place(collective.present[worker][1]) for worker in collective.group)
        first = self._waiting[collective.group[0]]
        wave, item = at = collective.present[first.worker][1]
        whole = first.prepared.costs.graph.step[wave][item]
        event = Event(whole, "collective", places, start, self.now, turn=collective.turn, plan=plan, step=first.step)
        parts = first.carried.setdefault(at, [])
        parts.append((collective.op.payload_bytes, event))
        if len(parts) == first.prepared.parts[at]:
            event = replace(event, start=parts[0][1].start, plan=max(parts, key=lambda part: part[0])[1].plan)
            self.events.append(event)
            for place in places:
                self._waiting[place.worker].answer(place, event)

    # -- messages ---------------------------------------------------------------------------------------------------

    def _delivered(self, waiting: _Waiting, number: int, op: SendOp, place: Place, start: float) -> None:
        self.events.append(event := Event(op, "send", (place,), start, self.now, step=waiting.step))
        if op.wait:
            waiting.answer(place, event)
            self._end(place.worker, number, start)

    def _taken(self, number: int, op: ReceiveOp, place: Place, start: float, sent: SendOp, source: Place) -> None:
        running, waiting = self._running[place.worker], self._waiting[place.worker]
        if sent.decode is not None:
            decoding = running.graph.later[number][0]  # the task that closes every wave with a receive
            running.seconds[decoding] += self._compute.coding_seconds((sent.decode,)) * waiting.slowness
        self.events.append(Event(op, "receive", (place,), start, self.now, source, step=waiting.step))
        waiting.answer(place, source)
        self._end(place.worker, number, start)

    def _reasons(self) -> Iterator[str]:
        """Say what everybody waits for."""
        for worker, waiting in sorted(self._waiting.items()):
            for number, collectives in waiting.talks.items():
                op = waiting.prepared.costs.graph.tasks[number].ops[0]
                if isinstance(op, SendOp):
                    yield f"worker {worker} waits until worker {op.to} asks for its message tagged {op.tag!r}"
                elif isinstance(op, ReceiveOp):
                    source = "anybody" if op.source is None else f"worker {op.source}"
                    tagged = "" if op.tag is None else f" tagged {op.tag!r}"
                    yield f"worker {worker} waits for a message from {source}{tagged}"
                for one in collectives:
                    absent = [member for member in one.group if member not in one.present]
                    yield f"worker {worker} waits in {op_name(one.op)} for {worker_list(absent)}"
