"""Dry-run estimates of communication volume, step time and memory, computed from tensor shapes alone.

The scenario's real worker programs, codecs, collective algorithms, network and clock run on meta tensors
(:mod:`simdist.engines.dry_run`), so the model does not need to fit in memory. The logged transfers and times match
those of a real run unless control flow depends on tensor values; see
:func:`simdist.linalg.meta_tensor_branching.decide` for that case.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import Any

from simdist.communication.descriptors import CollectiveOp, ComputeOp, SendOp, StepOps
from simdist.communication.event_log import EventLog
from simdist.communication.ledger import Ledger
from simdist.engines.dry_run import META
from simdist.errors import InputError
from simdist.machine.gc_control import disable_full_gc
from simdist.program.meta_shape_cache import MetaShapeCache
from simdist.results.io.operation_log import Recording
from simdist.results.io.step_columns import STEP_TIME_COLUMNS
from simdist.runs.builders import build_job, configure_task
from simdist.runs.estimate.batch_split import count_micro_batches
from simdist.runs.estimate.bottleneck import Bottleneck, find_bottleneck
from simdist.runs.estimate.memory import FootprintFn, PeakMemory, estimate_job_memory
from simdist.runs.estimate.per_worker import estimate_per_worker_steps
from simdist.runs.estimate.step_range import estimate_step_range
from simdist.runs.estimate.steps import (
    StepSeconds,
    estimate_uniform_steps,
    simulate_uniform_seconds,
    translate_meta_errors,
)
from simdist.runs.estimate.tensor_parallel import (
    build_tensor_parallel_task,
    list_tensor_parallel_notes,
)
from simdist.runs.timing_builders import build_compute, build_step_simulator
from simdist.runs.user_state import build_workload
from simdist.scenario import Scenario
from simdist.scenario.size_limits import check_size
from simdist.schedules import Job
from simdist.timing.compute.roofline import OPTIMIZER, PASSES
from simdist.timing.compute.useful_work import useful_seconds
from simdist.timing.shared_results import SharedResults
from simdist.timing.step_time import StepSimulator
from simdist.units import SECONDS_PER_DAY, format_size, format_time
from simdist.workloads.workload import Task, Unit

#: Ledger purposes under which gradient compressors record their computation.
COMPRESSION_PURPOSES = ("grad_reduce", "outer_sync")


@dataclass(frozen=True, eq=False)
class RunEstimate:
    """Estimated communication, time and memory for the first steps of a scenario.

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
    """

    scenario: Scenario
    parameters: int
    samples: int
    counted: tuple[int, str]
    recording: Recording
    ops: Sequence[StepOps]
    times: Sequence[StepSeconds]
    ledger: Ledger
    memory: PeakMemory
    passes: Sequence[tuple[float, float]]
    notes: tuple[str, ...] = ()
    otherwise: tuple[str, float] | None = None
    bottleneck_bytes_per_step: float | None = None
    largest_parameters: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    held: Sequence[Mapping[str, float]] = ()

    def __repr__(self) -> str:
        sent = math.fsum(self.sent.values())
        return (
            f"<plan of {self.scenario.name}: {self.scenario.workers} workers, {format_time(self.step_seconds)} per "
            f"step, {format_size(sent)} sent per worker per step; {format_size(self.memory.reserved())} of memory>"
        )

    @property
    def steps(self) -> int:
        """The number of estimated steps."""
        return len(self.ops)

    @cached_property
    def step_seconds(self) -> float:
        """The mean simulated duration of a step, in seconds."""
        return self.times[-1].simulated_seconds / self.steps

    @property
    def step_range(self) -> tuple[float, float]:
        """The likely (low, high) seconds of a real step, if ``compute.mfu`` and the network settings are right."""
        return estimate_step_range(self)

    @property
    def global_batch(self) -> int:
        """The size of one step's batch over all workers, in the unit of ``counted``."""
        return count_global_batch(self.scenario, self.counted[0])

    def count_days(self, tokens: float) -> float:
        """Return the simulated days needed to train on ``tokens``, in the unit of ``counted``."""
        return tokens / self.global_batch * self.step_seconds / SECONDS_PER_DAY

    @cached_property
    def bottleneck(self) -> Bottleneck:
        """What limits the step time, and the tensors that load the links concerned."""
        return find_bottleneck(self)

    @cached_property
    def split(self) -> dict[str, float]:
        """Mean seconds per step of compute, exposed communication and hidden communication."""
        return {
            name: math.fsum(getattr(timing, name) for timing in self.times) / self.steps for name in STEP_TIME_COLUMNS
        }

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
        for op in self._computing:
            totals[op.purpose] += op.flops / self.steps
        return dict(totals)

    @cached_property
    def busy(self) -> dict[str, float]:
        """Mean compute seconds per step by purpose (forward, backward, ...), for a worker at nominal speed."""
        model = build_compute(self.scenario)
        totals: dict[str, float] = defaultdict(float)
        for ops in self.ops:
            for (wave, item), seconds in model.step_seconds(ops).items():
                totals[getattr(ops[wave][item], "purpose", "")] += seconds / self.steps
        return dict(totals)

    @cached_property
    def compressing(self) -> float:
        """Mean seconds per step that a worker at nominal speed spends encoding, decoding and compressing."""
        model = build_compute(self.scenario)
        coding = (
            model.roofline(work)
            for ops in self.ops
            for wave in ops
            for op in wave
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
        totals: dict[tuple[str, str], float] = defaultdict(float)
        columns = self.ledger.columns()
        for purpose, axis, size in zip(columns["purpose"], columns["axis"], columns["sent_bytes_total"], strict=True):
            assert isinstance(size, int)
            totals[str(purpose), str(axis)] += size / self.steps / self.scenario.workers
        return dict(totals)

    @cached_property
    def utilisation(self) -> float:
        """The fraction of step time that workers spend in the model's forward and backward passes."""
        useful = useful_seconds(self.ops, model := build_compute(self.scenario)) / self.steps
        if isinstance(log := self.recording, EventLog) and self.scenario.mesh.stages > 1:
            mesh, by_stage = self.scenario.mesh.shape, []
            for first in mesh.group("stages", 0):
                ops = [tuple(log.waves[i] for i in waves) for _, waves in log.iter_steps(first)]
                by_stage.append(useful_seconds(ops, model, workers=mesh.group("stage_workers", first)))
            useful = math.fsum(by_stage) / len(by_stage) / self.steps
        return useful / self.step_seconds if self.step_seconds else 0.0

    @property
    def _computing(self) -> Iterator[ComputeOp]:
        return (op for ops in self.ops for wave in ops for op in wave if isinstance(op, ComputeOp))

    def to_dict(self) -> dict[str, Any]:
        """Return the contents of ``plan.json``."""
        return {
            "name": self.scenario.name,
            "workers": self.scenario.workers,
            "steps": self.steps,
            "schedule": self.scenario.schedule.name,
            "parameters": self.parameters,
            "samples_per_worker": self.samples,
            "global_batch": self.global_batch,
            "step_seconds": self.step_seconds,
            "step_seconds_range": list(self.step_range),
            "step_seconds_with": {f"wire.grads={self.otherwise[0]}": self.otherwise[1]} if self.otherwise else {},
            **self.split,
            "compute_utilisation": self.utilisation,
            "phase_seconds": self.phases,
            "busy_seconds": self.busy,
            "collectives": self.collectives,
            "flops": self.flops,
            "bottleneck_bytes_per_step": self.bottleneck_bytes_per_step,
            "bottleneck": self.bottleneck.to_dict(),
            "sent_bytes_per_worker": math.fsum(self.sent.values()),
            "sent_bytes_total": math.fsum(self.sent.values()) * self.scenario.workers,
            "sent": [
                {
                    "purpose": purpose,
                    "axis": axis,
                    "bytes_per_worker": size,
                    "bytes_total": size * self.scenario.workers,
                }
                for (purpose, axis), size in self.sent.items()
            ],
            "memory": self.memory.to_dict(),
            "ledger_sha256": self.ledger.sha256(),
        }


class SimulatorCache:
    """Work that estimates share: their models, shape computations, and the latest step-time model."""

    def __init__(self) -> None:
        self.shapes = MetaShapeCache()
        #: The task graphs and collective durations of the latest step-time model.
        self.shared = SharedResults()
        self._latest: tuple[tuple[object, ...], StepSimulator] | None = None
        self._models: list[tuple[object, Task, FootprintFn]] = []

    def get_task(self, scenario: Scenario) -> Task:
        """Return :func:`build_meta_task` of a scenario, reusing the model of an earlier one."""
        if scenario.mesh.tensor > 1:  # a worker's part depends on further settings
            return build_meta_task(scenario)
        settings = scenario.workload, scenario.seed, scenario.dtype, scenario.precision.output_dtype
        for known, task, _ in self._models:
            if known == settings:
                _check_plannable(scenario)
                return task
        task = build_meta_task(scenario)
        self._models.append((settings, task, cache(task.footprints)))
        return task

    def get_footprints(self, task: Task) -> FootprintFn:
        """Return ``task.footprints``, cached if the task comes from :meth:`get_task`."""
        return next((measure for _, known, measure in self._models if known is task), task.footprints)

    def get(self, scenario: Scenario) -> StepSimulator:
        """Return the step-time model for a scenario's mesh, network, compute and overlap settings."""
        settings = scenario.mesh.shape, scenario.network, scenario.compute, scenario.overlap
        if self._latest is None or self._latest[0] != settings:
            self.shared = SharedResults()
            self._latest = settings, build_step_simulator(scenario, shared=self.shared)
        return self._latest[1]


@disable_full_gc()
def plan(scenario: Scenario, simulators: SimulatorCache | None = None) -> RunEstimate:
    """Estimate the first ``scenario.steps`` steps without training, allocating tensors or drawing random numbers.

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
    measure = simulators.get_footprints(task)
    simulator = simulators.get(scenario) if scenario.lockstep else None
    job = build_planned_job(scenario, task, network_built=simulator is not None)
    recording, ops, times, ledger, passes, held, slow_link_bytes, notes = (
        estimate_uniform_steps(scenario, job, simulator, simulators.shapes)
        if simulator
        else estimate_per_worker_steps(scenario, job)
    )
    stage, memory = estimate_job_memory(scenario, measure, job, held, ops)
    if job.stages:
        in_flight = job.stages[stage].in_flight
        notes = (*notes, f"memory is for stage {stage}, which keeps the activations of {in_flight} micro-batches")
    parameters = sum(math.prod(param.shape) for unit in task.units for param in unit.params)
    if task.tensor_split:  # the task is only one worker's part
        parameters, notes = scenario.workload.size().parameters, (*notes, *list_tensor_parallel_notes(scenario))
    sizes = parameters, task.samples_per_step, task.counted
    notes = (*job.notes, *notes)
    if any(group.batch_share < 1 for group in scenario.compute.groups):
        notes = (*notes, "FLOPs, memory and the bytes within a site are those of a full batch, also on slower GPUs")
    return RunEstimate(
        scenario,
        *sizes,
        recording,
        ops,
        times,
        ledger,
        memory,
        passes,
        notes,
        bottleneck_bytes_per_step=slow_link_bytes,
        largest_parameters={unit.name: _list_largest_parameters(unit) for unit in task.units},
        held=held,
    )


def count_global_batch(scenario: Scenario, micro_batch: int) -> int:
    """Return the size of one step's batch over all workers, given that of one worker's micro-batch."""
    return round(micro_batch * count_micro_batches(scenario))


def _list_largest_parameters(unit: Unit) -> tuple[str, ...]:
    sizes = {param.name: math.prod(param.shape) for param in unit.params}
    return tuple(name for name, size in sizes.items() if 20 * size >= sum(sizes.values())) or (unit.name,)


@disable_full_gc()
def estimate_step_seconds(scenario: Scenario, simulators: SimulatorCache | None = None) -> float:
    """Return ``plan(scenario).step_seconds``, without estimating bytes or memory if the schedule is in lockstep."""
    if not scenario.lockstep:
        return plan(scenario, simulators).step_seconds
    simulators = simulators or SimulatorCache()
    task, simulator = simulators.get_task(scenario), simulators.get(scenario)
    job = build_planned_job(scenario, task, network_built=True)
    return simulate_uniform_seconds(scenario, job, simulator, simulators.shapes) / scenario.steps


def build_planned_job(scenario: Scenario, task: Task, network_built: bool) -> Job:
    """Return the job of a scenario whose model is on the meta device."""
    return build_job(scenario, configure_task(scenario, task, network_built=network_built), planned=True)


def _check_plannable(scenario: Scenario) -> None:
    if not scenario.schedule.timeless:
        raise InputError(
            f"schedule.name: got {scenario.schedule.name!r}, which depends on message arrival order, so its workers "
            "have no common steps to estimate; expected a schedule such as 'every_step' or 'gossip', or run a small "
            "model instead"
        )
    check_size(scenario, planned=True)


def build_meta_task(scenario: Scenario) -> Task:
    """Check that a scenario can be estimated, and build its model on the meta device."""
    _check_plannable(scenario)
    with translate_meta_errors(scenario):
        if scenario.mesh.tensor > 1:
            return build_tensor_parallel_task(scenario)
        return build_workload(scenario, META)
