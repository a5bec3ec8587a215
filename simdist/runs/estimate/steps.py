"""The steps of a plan: programs on meta tensors, priced by the clocks of a run.

Where all workers ask for the same, one stands for all. Else each one's program is followed.
"""

from __future__ import annotations

import traceback
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import Tensor

from simdist.communication.descriptors import CollectiveOp, ComputeOp, StepOps, WaveOps, phases_of
from simdist.communication.event_log import Transcript
from simdist.communication.ledger import Ledger
from simdist.engines.event.engine import LocalEventEngine
from simdist.engines.event.loop import EventLoop
from simdist.engines.event.step_replay import StepReplay
from simdist.engines.meta import nothing_drawn, shape_engine, shape_worker
from simdist.errors import InputError, ProgramError, SimdistError
from simdist.machine.limits import FOLLOWED_STEPS
from simdist.results.io.program_file import ProgramFile, Recording
from simdist.results.io.step_columns import TIMES
from simdist.runs.builders import build_script, build_wiring
from simdist.runs.clock_builders import build_link_traffic, build_pricer, build_timeline
from simdist.runs.event.accounting import ByStep
from simdist.runs.event.record import Unpriced, free_timeline
from simdist.schedules.schedule import schedules
from simdist.timing.compute.model import OPTIMIZER, PASSES
from simdist.timing.event.types import Event, Op
from simdist.timing.lockstep_clock import LockstepClock, collective_times

if TYPE_CHECKING:
    from simdist.scenario import Scenario
    from simdist.schedules import Job


class _Span(NamedTuple):
    """When an item of a wave runs, in seconds from the start of its step."""

    wave: int
    op: Op
    begin: float
    end: float


@dataclass(frozen=True)
class StepSeconds:
    """The times of one step, as ``steps.parquet`` has them, and those of its phases (``Planned.phases``).

    Attributes:
        collectives: how many go one after the other over each axis; what travels as one is one.
        sent: bytes, by all workers.
    """

    simulated_seconds: float
    compute_seconds: float
    exposed_comm_seconds: float
    hidden_comm_seconds: float
    phases: Mapping[str, float]
    collectives: Mapping[str, int]
    sent: int


class PlannedSteps(NamedTuple):
    """See :class:`simdist.runs.estimate.core.Planned`; ``held``: bytes of a worker after the last step."""

    recording: Recording
    ops: Sequence[StepOps]
    times: Sequence[StepSeconds]
    ledger: Ledger
    passes: Sequence[tuple[float, float]]
    held: Mapping[str, float]
    bottleneck_bytes_per_step: float | None
    notes: tuple[str, ...] = ()


def of_one_for_all(scenario: Scenario, job: Job) -> PlannedSteps:
    """Plan a uniform schedule."""
    pricer = build_pricer(scenario)
    ops, held = _recorded(scenario, job)
    # the ledger asks for plans by the step alone: what the pricer knows of thousands of workers can go
    chosen = {one: pricer.plans(one) for one in set(ops)}
    ledger, clock, times = Ledger(scenario.mesh.shape, chosen.__getitem__), LockstepClock(pricer), []
    recording, passes = ProgramFile(), list[tuple[float, float]]()
    for step, one in enumerate(ops, 1):
        found = clock.advance(one)
        timing = found.timing
        spans = [_Span(w, op, *timing.waves[w][item]) for w, wave in enumerate(one) for item, op in enumerate(wave)]
        axes = Counter(task.collective.axis for task in timing.graph.tasks if task.collective and not task.free)
        seconds = {name: getattr(found, name) for name in TIMES}
        phases = _phases(spans, timing.duration)
        times.append(StepSeconds(**seconds, phases=phases, collectives=axes, sent=ledger.step_bytes(one)))
        passes = passes or _passes(spans)
        ledger.add_step(step, one, collective_times(one, found))
        recording.add(one)
    slow = build_link_traffic(scenario, pricer.network).count_per_step(ledger.count_transfers(), len(ops))
    return PlannedSteps(recording, ops, times, ledger, passes, held, slow)


def _recorded(scenario: Scenario, job: Job) -> tuple[list[StepOps], dict[str, float]]:
    """Return the descriptors of every step, and what a worker holds after the last one."""
    program, wiring = scenario.schedule.program(job), build_wiring(scenario)
    mesh, seed, last = scenario.mesh.shape, scenario.seed, scenario.steps
    ops: list[StepOps] = []
    with shapes_suffice(scenario), nothing_drawn() as watched, shape_engine(program, mesh, wiring, seed) as engine:
        form = _form(engine.states)
        # steps that left states as they found them, but for values that nobody looked at
        settled: dict[Hashable, int] = {}
        for step in range(1, last + 1):
            kind = scenario.schedule.kind(step)
            # the schedule's word is put to the test where programs tend to differ: at both ends
            if kind in settled and 2 < step < last - 1:
                ops.append(ops[settled[kind] - 1])
                continue
            watched.read = False
            (outcome,) = engine.steps(step, step)
            if kind in settled and not watched.read and outcome.ops != ops[settled[kind] - 1]:
                raise InputError(
                    f"schedule {scenario.schedule.name!r}: got kind() {kind!r} for steps {settled[kind]} and {step}, "
                    "which ask for different things; expected one kind only for steps that ask for the same: mend "
                    "kind(), or leave it out"
                )
            # equal steps share their descriptors, so that they are looked at once
            ops.append(next((known for known in ops[-1:] if known == outcome.ops), outcome.ops))
            before, form = form, _form(engine.states)
            if form != before:
                settled.clear()
            elif not watched.read:
                settled[kind] = step
        (state,) = engine.states
        return ops, program.held(shape_worker(mesh, 0, seed), state)


def _form(state: Any) -> Hashable:
    """Return all of a state but its tensors' values."""
    if isinstance(state, Tensor):
        return state.shape, state.dtype
    if isinstance(state, Mapping):
        return tuple((key, _form(value)) for key, value in state.items())
    return tuple(map(_form, state)) if isinstance(state, (tuple, list)) else state


class _Books(ByStep):
    """Keeps what one worker has asked for, and when that ran, by step."""

    def follow(self, worker: int) -> None:
        self._followed = worker
        self.waves: dict[int, StepOps] = defaultdict(tuple)
        self.spans: dict[int, list[_Span]] = defaultdict(list)
        #: when it began each step, and ended the last
        self.starts = [0.0]

    def asked(self, worker: int, step: int, ops: WaveOps) -> None:
        super().asked(worker, step, ops)
        if worker == self._followed:
            self.waves[step] += phases_of(ops)

    def over(self, event: Event, step: int) -> None:
        super().over(event, step)
        start = self.starts[-1]
        for place in event.places:
            if place.worker == self._followed and isinstance(event.op, CollectiveOp | ComputeOp):
                self.spans[len(self.starts)].append(_Span(place.wave, event.op, event.start - start, event.end - start))

    def reported(self, worker: int, report: tuple[int, dict[str, Any]]) -> None:
        super().reported(worker, report)
        if worker == self._followed:
            self.starts.append(self.timeline.clock(worker))


def of_each(scenario: Scenario, job: Job) -> PlannedSteps:
    """Plan a timeless schedule whose workers ask for different things."""
    mesh, seed, workers = scenario.mesh.shape, scenario.seed, range(scenario.workers)
    FOLLOWED_STEPS.check(mesh.workers * scenario.steps * scenario.accumulate, "mesh, steps")
    script, recording, timeline = build_script(scenario, job), Transcript(mesh.workers), build_timeline(scenario)
    pricer = build_pricer(scenario)
    ledger, rows = Ledger(mesh, pricer.plans), list[tuple[int, dict[str, Any]]]()
    books = _Books(ledger, timeline, mesh.workers, lambda sent, row: rows.append((sent, row)))
    engine = LocalEventEngine(script, mesh, build_wiring(scenario), seed, shape_worker)
    with shapes_suffice(scenario), nothing_drawn(), engine:
        EventLoop(engine, free_timeline(mesh.replicas, mesh.shards), Unpriced(books), recording).run()
        held = [script.program.held(shape_worker(mesh, one, seed), engine.block.state(one)) for one in workers]
    flops = [sum(op.flops for op in wave if isinstance(op, ComputeOp)) for wave in recording.waves]
    books.follow(busiest := max(workers, key=lambda one: sum(flops[wave] for wave in recording.asked[one])))
    StepReplay(timeline, books, recording).run()
    books.finish(None)
    books.starts += [books.starts[-1]] * len(rows)  # it may have left before the others
    ops, times = [], []
    for step, (sent, row) in enumerate(rows, 1):
        spans = books.spans[step]
        spans.sort(key=lambda span: span.wave)
        fused = {(op.axis, op.op, begin, end) for _, op, begin, end in spans if isinstance(op, CollectiveOp)}
        phases, axes = _phases(spans, books.starts[step] - books.starts[step - 1]), Counter(axis for axis, *_ in fused)
        times.append(StepSeconds(**{name: row[name] for name in TIMES}, phases=phases, collectives=axes, sent=sent))
        ops.append(books.waves[step])
    note = (
        f"workers differ: bytes are their mean; phases, FLOPs and utilisation are worker {busiest}'s, as none computes "
        "more; memory is the fullest one's, without messages under way"
    )
    fullest = max(held, key=lambda one: sum(one.values()))
    slow = build_link_traffic(scenario, pricer.network).count_per_step(ledger.count_transfers(), len(ops))
    return PlannedSteps(recording, ops, times, ledger, _passes(books.spans[1]), fullest, slow, (note,))


def _passes(spans: Sequence[_Span]) -> list[tuple[float, float]]:
    waves: dict[int, list[_Span]] = defaultdict(list)
    for span in spans:
        if getattr(span.op, "purpose", "") in PASSES:
            waves[span.wave].append(span)
    return [(min(span.begin for span in own), max(span.end for span in own)) for own in waves.values()]


def _phases(spans: Sequence[_Span], duration: float) -> dict[str, float]:
    """Cut a step where forward passes end and where backward passes and their reductions do; micro-batches add up."""
    found, now, before, end = dict.fromkeys((*PASSES, OPTIMIZER), 0.0), PASSES[0], 0.0, 0.0
    for span in spans:
        purpose = getattr(span.op, "purpose", "")
        phase = PASSES[1] if purpose == "grad_reduce" else purpose
        if phase not in PASSES:
            continue
        if phase != now:
            found[now] += end - before
            now, before = phase, end
        end = max(end, span.end)
    found[now] += end - before
    found[OPTIMIZER] = duration - end
    return found


@contextmanager
def shapes_suffice(scenario: Scenario) -> Iterator[None]:
    """Turn what meta tensors raise when somebody asks for their values into a message."""
    try:
        yield
    except InputError:
        raise
    except Exception as error:  # torch raises several kinds, and a user's class whatever it makes of them
        cause = error.__cause__ if isinstance(error, SimdistError) and error.__cause__ is not None else error
        if "size calculation overflowed" in str(cause):
            raise InputError(
                f"got workload {scenario.workload.name!r} with a tensor of more bytes than 64 bits can count "
                f"({str(cause).partition('sizes=')[2]}); expected a smaller model or batch"
            ) from error
        if "meta" not in str(cause):
            if isinstance(error, SimdistError):
                raise
            raise ProgramError(f"{type(error).__name__}: {error}; `simdist --debug plan ...` shows where") from error
        frames = traceback.extract_tb(cause.__traceback__)
        ours = [frame for frame in frames if "site-packages" not in frame.filename] or frames
        where = f"{Path(ours[-1].filename).name}, line {ours[-1].lineno}"
        methods = [scenario.optimizer.name, *(x.name for x in _compressions(scenario)), scenario.workload.name]
        methods += [] if scenario.schedule.name in schedules.names() else [scenario.schedule.name]
        reason = str(cause).strip().partition("\n")[0]
        raise InputError(
            f"got {', '.join(map(repr, methods))}, of which one reads values of tensors ({where}: {reason}); a plan "
            "has shapes only: expected methods whose messages and steps do not depend on values, or a small model's run"
        ) from error


def _compressions(scenario: Scenario) -> list[Any]:
    both = (scenario.compression.replicas, scenario.compression.shards)
    return [method for method in both if method is not None]
