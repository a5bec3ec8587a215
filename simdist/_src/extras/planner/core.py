"""Dry-run estimates of communication volume, step time and memory, computed from tensor shapes alone.

The scenario's real worker programs, codecs, collective algorithms, network and clock run on meta tensors
(:mod:`simdist._src.engines.dry_run`), so the model does not need to fit in memory. The logged transfers and times match
those of a real run unless control flow depends on tensor values; see
:func:`simdist._src.worker.linalg.meta_tensor_branching.decide` for that case.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate
from typing import Any

import numpy as np

from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.base.settings.units import SECONDS_PER_DAY, format_days, format_size, format_time
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, SendOp, StepOps
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.clock.timing.compute.roofline import OPTIMIZER, PASSES
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.extras.planner.dry_runs import SimulatorCache as SimulatorCache
from simdist._src.extras.planner.dry_runs import build_meta_task as build_meta_task
from simdist._src.extras.planner.dry_runs import build_planned_job as build_planned_job
from simdist._src.extras.planner.dry_runs import is_built_in_decoder
from simdist._src.extras.planner.lazy_fields import Deferred, LazyField, replace_lazily
from simdist._src.extras.planner.memory import PeakMemory, estimate_job_memory
from simdist._src.extras.planner.sample_notes import list_sample_notes
from simdist._src.extras.planner.step_range import estimate_step_range
from simdist._src.extras.planner.steps import StepSeconds, find_passes, list_step_seconds
from simdist._src.extras.planner.tensor_parallel import list_tensor_parallel_notes
from simdist._src.models.workload import Task, Unit
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import open_recording
from simdist._src.runs.replay.recording import RecordedSteps, Replay
from simdist._src.runs.replay.repeated_waves import count_waves, iter_compute_seconds
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.assumed_values import list_assumption_notes
from simdist._src.runs.storage.operation_log import Op, Recording
from simdist._src.runs.storage.step_columns import STEP_TIME_COLUMNS, TIME_COLUMNS
from simdist._src.runs.storage.taken_buckets import summarize_buckets
from simdist._src.runs.timing_builders import build_compute, build_link_traffic

#: Ledger purposes under which gradient compressors record their computation.
COMPRESSION_PURPOSES = ("grad_reduce", "outer_sync")


@dataclass(frozen=True)
class Startup:
    """The steps before a plan's steady period, which send other messages, such as an uncompressed warm-up.

    Attributes:
        ends: the simulated seconds at which each of them ends.
        sent_bytes: what all workers send in all of them.
    """

    ends: Sequence[float]
    sent_bytes: int

    def to_dict(self) -> dict[str, float]:
        """Return the totals for ``plan.json``."""
        return {"steps": len(self.ends), "seconds": self.ends[-1], "sent_bytes_total": self.sent_bytes}

    def describe(self, workers: int) -> str:
        """Return a note on what these steps cost, and which figures include them."""
        steps = len(self.ends)
        subject = "the first step differs from the later ones: it takes"
        if steps > 1:
            subject = f"the first {steps:,} steps differ from the later ones: they take"
        seconds = self.ends[-1]
        time = format_days(seconds / SECONDS_PER_DAY) if seconds >= 3600 else format_time(float(f"{seconds:.3g}"))
        sent = format_size(self.sent_bytes / workers / steps, digits=3)
        return (
            f"{subject} {time}, with {sent} sent per worker and step. The training time includes this start-up, and "
            "the figures per step do not"
        )


def _simulate_startup(parts: Sequence[tuple[RecordedSteps, int]], scenario: Scenario, cache: SimulatorCache) -> Startup:
    """Return the cost of a start-up, given its consecutive parts and how often each occurs."""
    seconds: list[float] = []
    sent = 0
    for recording, repeats in parts:
        replayed = cache.replay(recording, scenario, samples_rates=True)
        seconds += np.diff(replayed.columns["simulated_seconds"], prepend=0.0).tolist() * repeats
        sent += sum(replayed.list_sent()) * repeats
    return Startup(tuple(accumulate(seconds)), sent)


@dataclass(frozen=True, eq=False)
class RunEstimate:
    """Estimated communication, time and memory for a scenario's steady period, or for its first ``steps``.

    Attributes:
        parameters: total number of parameter elements in the model.
        samples: examples (tokens, for text) in one worker's micro-batch. A step has ``accumulate`` micro-batches.
        counted: the micro-batch size in the unit used to report throughput, as ``(count, unit)``.
        recording: all operations that the workers requested, as stored in ``program.json``.
        ops: one worker's operation descriptors for each step.
        times: the simulated times of each step.
        ledger: all transfers, with start and end times.
        memory: the memory estimate for one worker.
        passes: ``(begin, end)`` of each forward and backward pass in the first step, in order.
        notes: caveats to show with the results.
        otherwise: (another ``wire.grads`` codec, the step time with it), if switching would change the step time
            noticeably.
        bottleneck_bytes_per_step: bytes that all workers send over links whose rate is ``network.bandwidth``; None if
            there are none.
        largest_parameters: by FSDP unit, the names of the parameters with at least 5 % of its elements.
        held: bytes that persist between steps, by category, for each worker or for one that stands for all.
        startup: the steps before the estimated ones; None if the run begins with those.

    The ledger, the times of single steps and the figures derived from them are computed when they are first read.
    """

    scenario: Scenario
    parameters: int
    samples: int
    counted: tuple[int, str]
    recording: LazyField[Recording] = LazyField()
    ops: LazyField[Sequence[StepOps]] = LazyField()
    times: LazyField[Sequence[StepSeconds]] = LazyField()
    ledger: LazyField[Ledger] = LazyField()
    memory: LazyField[PeakMemory] = LazyField()
    passes: LazyField[Sequence[tuple[float, float]]] = LazyField()
    notes: tuple[str, ...] = ()
    otherwise: tuple[str, float] | None = None
    bottleneck_bytes_per_step: LazyField[float | None] = LazyField(None)
    largest_parameters: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    held: Sequence[Mapping[str, float]] = ()
    startup: LazyField[Startup | None] = LazyField(None)

    def __repr__(self) -> str:
        sent = math.fsum(self.sent.values())
        return (
            f"<plan of {self.scenario.name}: {self.scenario.workers} workers, {format_time(self.step_seconds)} per "
            f"step, {format_size(sent)} sent per worker per step; {format_size(self.memory.reserved())} of memory>"
        )

    @property
    def steps(self) -> int:
        """The number of estimated steps."""
        return len(self._columns["simulated_seconds"])

    @cached_property
    def step_seconds(self) -> float:
        """The mean simulated duration of a step, in seconds."""
        return self._columns["simulated_seconds"][-1] / self.steps

    @cached_property
    def step_error(self) -> float:
        """By how many seconds ``step_seconds`` is uncertain, if it is the mean of a sample. :func:`plan` sets it."""
        return 0.0

    @cached_property
    def _columns(self) -> Mapping[str, Sequence[float]]:
        """The time columns of ``times``. :func:`plan` sets them without computing that field."""
        return {name: [getattr(timing, name) for timing in self.times] for name in TIME_COLUMNS}

    @cached_property
    def recorded_steps(self) -> RecordedSteps:
        return open_recording(self.recording)

    @cached_property
    def _all_ops(self) -> Sequence[StepOps]:
        """The operations that the memory estimate covers. :func:`plan` adds those of the start-up."""
        return self.ops

    @cached_property
    def _graphs(self) -> GraphCache:
        """The task graphs that have been built. They hold on every network."""
        return GraphCache()

    @cached_property
    def bucket_summary(self) -> dict[str, Any]:
        """The summary of the numbers that ``overlap.buckets: auto`` took, which :func:`plan` sets."""
        return {}

    @property
    def step_range(self) -> tuple[float, float]:
        """The likely (low, high) seconds of a real step, if the network settings are right."""
        return estimate_step_range(self)

    @property
    def global_batch(self) -> int:
        """The size of one step's batch over all workers, in the unit of ``counted``."""
        return count_global_batch(self.scenario, self.counted[0])

    def count_days(self, tokens: float) -> float:
        """Return the simulated days needed to train on ``tokens``, in the unit of ``counted``, with the start-up.

        Less than one batch is counted at the steady rate, so ``count_days(1)`` is the steady time per token.
        """
        steps = tokens / self.global_batch
        if steps < 1 or self.startup is None:
            return steps * self.step_seconds / SECONDS_PER_DAY
        ends = self.startup.ends
        first = float(np.interp(steps, range(1, len(ends) + 1), ends))
        return (first + max(0.0, steps - len(ends)) * self.step_seconds) / SECONDS_PER_DAY

    @cached_property
    def bottleneck(self) -> Bottleneck:
        """What limits the step time, and the tensors that load the links concerned."""
        return self._find_bottleneck()

    def _find_bottleneck(self, shared: SharedResults | None = None) -> Bottleneck:
        finder = BottleneckFinder(self.recorded_steps, largest_parameters=self.largest_parameters)
        return finder.find(self.scenario, vars(self).get("_replayed"), shared)

    @cached_property
    def split(self) -> dict[str, float]:
        """Mean seconds per step of compute, exposed communication and hidden communication."""
        return {name: math.fsum(self._columns[name]) / self.steps for name in STEP_TIME_COLUMNS}

    @cached_property
    def phases(self) -> dict[str, float]:
        """Mean seconds per step in the forward, backward and optimizer phases.

        The forward phase ends with its last computation, and the backward phase with its last computation or gradient
        reduction. The phases sum to the step time if all workers start the step together.
        """
        names = (*PASSES, OPTIMIZER)
        return {name: math.fsum(timing.phases[name] for timing in self.times) / self.steps for name in names}

    @cached_property
    def collectives(self) -> dict[str, float]:
        """Mean number of collectives per step on each mesh axis."""
        axes = sorted({axis for timing in self.times for axis in timing.collectives})
        return {axis: sum(timing.collectives[axis] for timing in self.times) / self.steps for axis in axes}

    @cached_property
    def flops(self) -> dict[str, float]:
        """Mean FLOPs per worker and step, by purpose (forward, backward, ...), including those spent on compression."""
        totals: dict[str, float] = defaultdict(float)
        for op, count in self._count_ops():
            if isinstance(op, ComputeOp):
                totals[op.purpose] += op.flops * count / self.steps
        return dict(totals)

    @cached_property
    def busy(self) -> dict[str, float]:
        """Mean compute seconds per step by purpose (forward, backward, ...), for a worker at nominal speed."""
        totals: dict[str, float] = defaultdict(float)
        for purpose, seconds in iter_compute_seconds(self.ops, build_compute(self.scenario)):
            totals[purpose] += seconds / self.steps
        return dict(totals)

    @cached_property
    def compressing(self) -> float:
        """Mean seconds per step that a worker at nominal speed spends encoding, decoding and compressing."""
        model = build_compute(self.scenario)
        coding = (
            model.roofline(work) * count
            for op, count in self._count_ops()
            if isinstance(op, CollectiveOp | SendOp)
            for work in (op.encode, op.decode)
            if work is not None
        )
        return (
            math.fsum(self.busy.get(purpose, 0.0) for purpose in COMPRESSION_PURPOSES) + math.fsum(coding) / self.steps
        )

    @cached_property
    def sent(self) -> dict[tuple[str, str], float]:
        """Mean bytes sent per worker and step, keyed by (purpose, mesh axis)."""
        totals = Counter[tuple[str, str]]()
        for entry, rows in self.ledger.count_entries():
            totals[entry.purpose, entry.axis] += entry.sent_bytes_total * rows
        return {key: size / self.steps / self.scenario.workers for key, size in totals.items()}

    @cached_property
    def utilisation(self) -> float:
        """The fraction of step time that workers spend in the model's forward and backward passes."""
        model = build_compute(self.scenario, is_mean=self.recorded_steps.is_cycle)
        useful = self.recorded_steps.sum_useful_seconds(model, self.scenario.mesh.shape) / self.steps
        return useful / self.step_seconds if self.step_seconds else 0.0

    def _count_ops(self) -> Iterator[tuple[Op, int]]:
        return ((op, count) for wave, count in count_waves(self.ops) for op in wave)

    def to_dict(self) -> dict[str, Any]:
        """Return the contents of ``plan.json``."""
        workers = self.scenario.workers
        return {
            "name": self.scenario.name,
            "workers": workers,
            "steps": self.steps,
            "schedule": self.scenario.schedule.name,
            "parameters": self.parameters,
            "samples_per_worker": self.samples,
            "global_batch": self.global_batch,
            "step_seconds": self.step_seconds,
            "step_seconds_error": self.step_error,
            "step_seconds_range": list(self.step_range),
            "step_seconds_with": {f"wire.grads={self.otherwise[0]}": self.otherwise[1]} if self.otherwise else {},
            **self.bucket_summary,
            "startup": self.startup and self.startup.to_dict(),
            **self.split,
            "compute_utilisation": self.utilisation,
            "phase_seconds": self.phases,
            "busy_seconds": self.busy,
            "collectives": self.collectives,
            "flops": self.flops,
            "bottleneck_bytes_per_step": self.bottleneck_bytes_per_step,
            "bottleneck": self.bottleneck.to_dict(),
            "sent_bytes_per_worker": math.fsum(self.sent.values()),
            "sent_bytes_total": math.fsum(self.sent.values()) * workers,
            "sent": [
                {"purpose": purpose, "axis": axis, "bytes_per_worker": size, "bytes_total": size * workers}
                for (purpose, axis), size in self.sent.items()
            ],
            "memory": self.memory.to_dict(),
            "ledger_sha256": self.ledger.sha256(),
        }


@disable_full_gc(PLAN_THRESHOLD)
def plan(scenario: Scenario, simulators: SimulatorCache | None = None) -> RunEstimate:
    """Estimate the first ``scenario.steps`` steps without training, allocating tensors or drawing random numbers.

    If :mod:`simdist._src.extras.planner.model_scenarios` has left the steps to the plan, it covers a steady period
    instead.

    Args:
        simulators: shares work between consecutive estimates on the same network.

    Raises:
        InputError: if the scenario is invalid or cannot be estimated from shapes alone.
    """
    simulators = simulators or SimulatorCache()
    return plan_task(scenario, simulators.get_task(scenario), simulators)


def plan_task(scenario: Scenario, task: Task, simulators: SimulatorCache | None = None) -> RunEstimate:
    """Return :func:`plan` of a scenario, given its model from :func:`build_meta_task`."""
    simulators = simulators or SimulatorCache()
    job, estimates = simulators.record(scenario, task)
    recorded, held, notes, startup = estimates
    if job.steps != scenario.steps:
        scenario = scenario.model_copy(update={"steps": job.steps})
    replayed = simulators.replay(recorded, scenario, follows=True)
    replayed.release()
    ops = estimates.all_ops
    measure = simulators.get_footprints(task)
    stage, memory = estimate_job_memory(scenario, measure, job, held, ops)
    if not is_built_in_decoder(scenario):  # measure everything now, because a user's model may change after the plan
        len(memory.moments)
    if job.stages:
        in_flight = job.stages[stage].in_flight
        notes = (*notes, f"memory is for stage {stage}, which keeps the activations of {in_flight} micro-batches")
    parameters = sum(math.prod(param.shape) * param.placement.experts for unit in task.units for param in unit.params)
    if task.tensor_split:  # the task has only one tensor-parallel worker's part of the model
        parameters, notes = scenario.workload.size().parameters, (*notes, *list_tensor_parallel_notes(scenario))
    notes = (*job.notes, *list_assumption_notes(scenario), *notes)
    notes = (*notes, *list_sample_notes(scenario, replayed, recorded.is_cycle))
    if scenario.mesh.experts > 1:
        note = "mesh.experts: routing is assumed to be balanced, and the all-to-alls do not overlap with computation"
        notes = (*notes, note)
    if any(group.batch_share < 1 for group in scenario.compute.groups):
        notes = (*notes, "FLOPs, memory and the bytes within a site are those of a full batch, also on slower GPUs")
    estimate = RunEstimate(
        scenario,
        parameters,
        task.samples_per_step,
        task.counted,
        Deferred(lambda: recorded.stored),
        recorded.busiest_ops,
        Deferred(lambda: list_step_seconds(replayed)),
        Deferred(lambda: replayed.ledger),
        memory,
        Deferred(lambda: find_passes(replayed.timelines[0].spans)),
        notes,
        bottleneck_bytes_per_step=Deferred(lambda: _count_slow_link_bytes(scenario, replayed)),
        largest_parameters={unit.name: _list_largest_parameters(unit) for unit in task.units},
        held=held,
        startup=Deferred(lambda: _simulate_startup(startup, scenario, simulators)) if startup else None,
    )
    return replace_lazily(
        estimate,
        _columns=replayed.columns,
        step_error=replayed.step_error,
        recorded_steps=recorded,
        _replayed=replayed,
        _all_ops=ops,
        _graphs=simulators.get_shared(scenario).graphs,
        bucket_summary=summarize_buckets(replayed.buckets),
    )


def _count_slow_link_bytes(scenario: Scenario, replayed: Replay) -> float | None:
    steps = len(replayed.columns["simulated_seconds"])
    return build_link_traffic(scenario, replayed.network).count_per_step(replayed.ledger.count_transfers(), steps)


def count_global_batch(scenario: Scenario, micro_batch: int) -> int:
    """Return the size of one step's batch over all workers, given that of one worker's micro-batch."""
    return round(micro_batch * count_micro_batches(scenario))


def _list_largest_parameters(unit: Unit) -> tuple[str, ...]:
    sizes = {param.name: math.prod(param.shape) for param in unit.params}
    total = sum(sizes.values())
    return tuple(name for name, size in sizes.items() if 20 * size >= total) or (unit.name,)


@disable_full_gc(PLAN_THRESHOLD)
def estimate_step_seconds(scenario: Scenario, simulators: SimulatorCache | None = None) -> float:
    """Return ``plan(scenario).step_seconds``, without estimating memory."""
    simulators = simulators or SimulatorCache()
    _, steps = simulators.record(scenario, simulators.get_task(scenario))
    return simulators.replay(steps.recording, scenario).step_seconds
