"""An estimate of the peak memory of a process that trains some of a run's workers.

The state and the optimizer's temporaries are measured in a dry run on meta tensors. The passes follow a closed form.
"""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from dataclasses import replace
from math import prod
from typing import Any

import torch

from simdist._src.base.machine.allocator import MAX_HEAP_BYTES
from simdist._src.base.machine.limits import MemoryNeed
from simdist._src.base.settings import is_built_in
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.dry_run import make_meta_engine, meta_random_mode
from simdist._src.models.data.windows import VALIDATION_BATCH
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stacking import iter_settings
from simdist._src.runs.scenario.streaming import MIN_STREAMED_BYTES
from simdist._src.training.parallelism.update_memory import measure_update_bytes
from simdist._src.training.schedules import Job
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.worker.program import Worker
from simdist._src.worker.program.isolation import call_isolated
from simdist._src.worker.program.program import ProgramWrapper, Report

#: An estimate is at most this factor above a run's true need, so a run is rejected only beyond that.
TOLERANCE = 1.25
#: Measured with glibc, in multiples of the parameters that are small enough for its heap.
_SLACK_COPIES = 2.5
#: The freed memory that jemalloc keeps in a streaming actor, measured as a share of its tensors.
_STREAMED_SLACK = 0.15


def count_parameter_bytes(scenario: Scenario, job: Job) -> int:
    """Return the bytes of the whole model's parameters."""
    return scenario.torch_dtype.itemsize * sum(prod(param.shape) for unit in job.task.units for param in unit.params)


def estimate_least_memory(scenario: Scenario, job: Job, workers: int) -> MemoryNeed | None:
    """Return the least memory in which a process trains ``workers`` workers, or None if that is small or unknown."""
    is_large = count_parameter_bytes(scenario, job) >= MIN_STREAMED_BYTES
    if not is_large or (size := estimate_tensor_bytes(scenario, job, workers)) is None:
        return MemoryNeed(0) if job.streams else None
    least = int(size / TOLERANCE)
    return MemoryNeed(least) if scenario.engine.device == "cpu" else MemoryNeed(0, least)


def estimate_peak_bytes(scenario: Scenario, job: Job, workers: int) -> float | None:
    """Return the typical peak of a process, with validation and its allocator's slack, or None if that is unknown."""
    size = estimate_tensor_bytes(scenario, job, workers, _estimate_validation_bytes(scenario, job))
    if size is None:
        return None
    if job.streams and scenario.engine.device == "cpu":
        return size * (1 + _STREAMED_SLACK)
    return size + estimate_heap_slack(scenario, job, workers)


def _estimate_validation_bytes(scenario: Scenario, job: Job) -> float:
    """Return the bytes of a language model's head, and of the logits and log-probabilities of one validation batch."""
    specs = [spec for unit in job.task.units for spec in unit.params if spec.role in ("head", "embedding")]
    context = getattr(scenario.workload, "context", None)
    if not (specs and isinstance(context, int)):
        return 0.0
    head = max(spec.shape for spec in specs)
    return scenario.torch_dtype.itemsize * (prod(head) + 2 * VALIDATION_BATCH * context * head[0])


def estimate_tensor_bytes(scenario: Scenario, job: Job, workers: int, validation: float = 0.0) -> float | None:
    """Return the peak bytes of the tensors of a process with ``workers`` workers, or None if that is unknown.

    It is known for unstacked workers in lockstep, whose schedule and optimizer also run on meta tensors.
    ``validation`` is the bytes that validation needs beside the state.
    """
    if scenario.engine.stacked or not scenario.lockstep or (measured := _measure_update(scenario, job)) is None:
        return None
    state, update = measured
    gradients = scenario.torch_dtype.itemsize * sum(piece.size for piece in job.layout().moving)
    # A later reduction of the step adds its gradient shards to those of the earlier ones.
    reduced = gradients * (job.streams + (len(job.rounds) > 1))
    passes = estimate_pass_bytes(scenario, job, workers) + workers * reduced
    peak = workers * state + max(passes, validation, workers * (gradients + update))
    if job.task.shares_module and job.streams and scenario.engine.device != "cpu":
        return max(peak, count_parameter_bytes(scenario, job))  # its FLOPs may be counted on the whole module
    return peak


def estimate_heap_slack(scenario: Scenario, job: Job, workers: int) -> float:
    """Return the freed bytes that malloc typically keeps if passes allocate the whole model."""
    if job.streams or scenario.engine.device != "cpu":
        return 0.0
    sizes = (scenario.torch_dtype.itemsize * prod(piece.shape) for piece in job.layout().moving)
    # The partial sums of several workers reuse these buffers.
    return max(0.0, _SLACK_COPIES - (workers - 1).bit_length()) * sum(size for size in sizes if size < MAX_HEAP_BYTES)


def estimate_pass_bytes(scenario: Scenario, job: Job, workers: int) -> float:
    """Return the peak bytes of a process's full parameters, unreduced gradients and activations."""
    own = scenario.torch_dtype
    compute = job.precision.compute or own
    activations = job.task.estimate_activation_bytes(compute)
    if scenario.engine.device == "cpu":
        activations += scenario.workload.count_unfused_elements() * compute.itemsize
    layout = job.layout()
    model = count_parameter_bytes(scenario, job)
    if not job.streams:
        trained = own.itemsize * sum(prod(piece.shape) for piece in layout.moving)
        # The gradients exist as computed and as packed, and several workers' are summed along a binary tree.
        gradients = trained * (2 + (workers - 1).bit_length())
        return model * (3 if job.task.shares_module else 1) + max(gradients, gradients / 2 + activations)
    kept = own.itemsize * sum(unit.numel for unit in layout.units if not unit.regather)
    largest = own.itemsize * max(unit.numel for unit in layout.units)
    block = own.itemsize * max((unit.numel for unit in layout.units if not unit.root), default=0)
    # A unit in transit exists twice, beside each worker's gradients of it.
    passes = max(kept + (2 + workers) * block + workers * activations, (2 + workers) * largest)
    return passes + (0 if job.evaluates_shards else model)


class _UpdateOnly(ProgramWrapper):
    """Replaces a program's step by its optimizer's, and measures the state and the temporaries of that step."""

    def __init__(self, program: ReplicaProgram, may_overwrite: bool) -> None:
        self._program: ReplicaProgram = program
        self._may_overwrite = may_overwrite
        self.state_bytes = 0.0
        self.update_bytes = 0.0

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        held = self.held(worker, state)
        trained = self._program.get_trained(state)
        worker = worker.within("shards") if self._program.differs else worker
        update = await measure_update_bytes(self._program.replica.layout, worker, trained, self._may_overwrite)
        self.state_bytes = sum(size for kind, size in held.items() if kind != "stack_padding")
        # After the update, an outer step computes the replicas' changes, their mean and its new state.
        outer = self.state_bytes + held["outer"] if "outer" in held else 0.0
        self.update_bytes = max(update, outer, held["compression_memory"])
        return state, {}

    async def parameters(self, worker: Worker, state: Any) -> None:
        return None


def _measure_update(scenario: Scenario, job: Job) -> tuple[float, float] | None:
    """Return the bytes of one worker's state and of its optimizer's temporaries, or None if they need values."""
    task: Any = copy(job.task)
    specs = [spec for unit in task.units for spec in unit.params]
    task.initial = lambda: {x.name: torch.empty(x.shape, dtype=scenario.torch_dtype, device="meta") for x in specs}
    dry = replace(job, task=task, streams=False, evaluates_shards=False)

    def measure() -> tuple[float, float] | None:
        if isinstance(program := scenario.schedule.build_program(dry), ReplicaProgram):
            keeps_old_state = job.keeps_average or program.differs
            update = _UpdateOnly(program, scenario.engine.device == "cpu" and not keeps_old_state)
            wiring = WireCodecs.from_names(scenario.codecs, scenario.seed, scenario.torch_dtype)
            with meta_random_mode(), make_meta_engine(update, scenario.mesh.shape, wiring, scenario.seed) as engine:
                next(engine.steps(1, 1))
            return update.state_bytes, update.update_bytes
        return None

    parts = iter_settings((scenario.optimizer, scenario.schedule, scenario.compression, scenario.wire))
    with suppress(Exception):  # user code may raise anything on meta tensors
        return measure() if all(map(is_built_in, parts)) else call_isolated(measure)
    return None
