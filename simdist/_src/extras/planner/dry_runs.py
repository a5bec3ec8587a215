"""The models, dry runs and replays of plans, with a cache that consecutive plans share."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import fields
from functools import cache, partial
from typing import Any, NamedTuple

import torch

from simdist._src.base.compute_types import Checkpointing
from simdist._src.base.errors import InputError
from simdist._src.clock.timing.graph.graph_cache import GraphCache
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.dry_run import META
from simdist._src.extras.planner.expert_parallel import build_expert_parallel_task
from simdist._src.extras.planner.memory import FootprintFn
from simdist._src.extras.planner.per_worker import estimate_per_worker_steps
from simdist._src.extras.planner.recording_cache import load_or_record, normalize_steps
from simdist._src.extras.planner.steady_period import Observation, SteadyPeriodPlanner
from simdist._src.extras.planner.step_skipping import StepSkipper
from simdist._src.extras.planner.steps import StepEstimates, estimate_uniform_steps, translate_meta_errors
from simdist._src.extras.planner.tensor_collectives import SplitJob
from simdist._src.extras.planner.tensor_parallel import build_tensor_parallel_task, check_tensor_passes
from simdist._src.models.decoder import Decoder
from simdist._src.models.fused_kernel_memory import is_loss_fused
from simdist._src.models.workload import Footprint, Task
from simdist._src.runs.builders import build_job, configure_task
from simdist._src.runs.replay.core import replay
from simdist._src.runs.replay.recording import RecordedSteps, Replay
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.method_profiles import find_work
from simdist._src.runs.scenario.overrides import has_default_steps
from simdist._src.runs.scenario.size_limits import check_size
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.runs.user_state import build_workload
from simdist._src.training.schedules import Job
from simdist._src.worker.program.meta_shape_cache import MetaShapeCache, MetaShapeMode


class _Model(NamedTuple):
    settings: object
    task: Task
    footprints: FootprintFn


class _Cluster(NamedTuple):
    settings: tuple[object, ...]
    simulator: StepSimulator
    shared: SharedResults


#: The latest built-in decoders of this process. Other models depend on files and code, which may change between plans.
_decoders = deque[_Model](maxlen=16)
_OPERATOR_SHAPES = MetaShapeCache(below_autograd=True)
#: The keys of a scenario and of its mesh that are known to leave its model as it is. All others identify the model.
_TRAINING_KEYS = frozenset(
    {"name", "label", "steps", "optimizer", "schedule", "lr_schedule", "compression", "wire", "evaluation"}
    | {"accumulate", "accumulate_sync", "activation_checkpointing", "clip_grad_norm", "network", "compute", "overlap"}
)
_SHARDING_KEYS = frozenset({"replicas", "shards", "sharding", "stages", "workers", "reshard_after_forward", "one_hop"})


def is_built_in_decoder(scenario: Scenario) -> bool:
    """Return whether a scenario's model follows from its settings alone."""
    return type(scenario.workload) is Decoder


def _measure_decoder(task: Task, dtype: torch.dtype, checkpointing: Checkpointing) -> Sequence[Footprint] | None:
    with MetaShapeMode(_OPERATOR_SHAPES):
        return task.footprints(dtype, checkpointing)


def _cache_footprints(measure: FootprintFn) -> FootprintFn:
    by_loss = {is_fused: cache(measure) for is_fused in (False, True)}
    return lambda dtype, mode: by_loss[is_loss_fused()](dtype, mode)


class SimulatorCache:
    """Work that estimates share: their models, and the latest dry runs and step-time models.

    Args:
        shortcuts: whether replays take shortcuts. Without them, times are bitwise those of a trained run.
        repeats: whether dry runs execute equal blocks, micro-batches and pipelines only once, which changes no result.
        size: how many dry runs and step-time models to keep.
    """

    def __init__(self, shortcuts: bool = True, repeats: bool = True, size: int = 1) -> None:
        self._shortcuts = shortcuts
        self._repeats = repeats
        self._clusters = deque[_Cluster](maxlen=size)
        self._models: list[_Model] = []
        self._observed: dict[str, Observation] = {}
        self._recorded = deque[tuple[object, tuple[Job, StepEstimates]]](maxlen=size)

    def get_task(self, scenario: Scenario) -> Task:
        """Return :func:`build_meta_task` of a scenario, reusing the model of an earlier one."""
        mesh = {key: value for key, value in scenario.mesh if key not in _SHARDING_KEYS}
        settings = {**{key: value for key, value in scenario if key not in _TRAINING_KEYS}, "mesh": mesh}
        is_decoder = is_built_in_decoder(scenario)
        models = _decoders if is_decoder else self._models
        for model in tuple(models):
            if model.settings == settings:
                _check_plannable(scenario)
                check_tensor_passes(scenario, model.task)
                return model.task
        with MetaShapeMode(_OPERATOR_SHAPES) if is_decoder else nullcontext():
            task = build_meta_task(scenario)
        footprints = partial(_measure_decoder, task) if is_decoder else task.footprints
        models.append(_Model(settings, task, _cache_footprints(footprints)))
        return task

    def get_footprints(self, task: Task) -> FootprintFn:
        """Return ``task.footprints``, cached if the task comes from :meth:`get_task`."""
        return next((model.footprints for model in (*self._models, *_decoders) if model.task is task), task.footprints)

    def get(self, scenario: Scenario) -> StepSimulator:
        """Return the step-time model for a scenario's mesh, network, compute and overlap settings."""
        return self._get_cluster(scenario).simulator

    def get_shared(self, scenario: Scenario) -> SharedResults:
        """Return the simulator's cached results that remain valid at other link rates."""
        return self._get_cluster(scenario).shared

    def _get_cluster(self, scenario: Scenario) -> _Cluster:
        settings = scenario.mesh.shape, scenario.overlap, scenario.network, scenario.compute, find_work(scenario)
        cluster = next((known for known in self._clusters if known.settings == settings), None)
        if cluster is None:
            # Other meshes have other steps, whose task graphs would only take memory.
            alike = (known.shared.graphs for known in self._clusters if known.settings[0] == settings[0])
            shared = SharedResults(next(alike, GraphCache()))
            simulator = build_step_simulator(scenario, shared=shared, shortcuts=self._shortcuts)
            cluster = _Cluster(settings, simulator, shared)
            self._clusters.append(cluster)
        return cluster

    def record(self, scenario: Scenario, task: Task) -> tuple[Job, StepEstimates]:
        """Return the job of a scenario, and the operations of its steps from a dry run.

        Unless the user has set ``steps``, these are a steady period, whose length is the job's ``steps``.
        """
        key = task, normalize_steps(scenario)
        for settings, known in self._recorded:
            if settings == key:  # a memory check has recorded this scenario
                return known
        self.get(scenario)  # checks the network
        job = build_planned_job(scenario, task, network_built=True)
        estimate = estimate_uniform_steps if scenario.lockstep else estimate_per_worker_steps

        def make_run(steps: int) -> tuple[Job, Callable[[StepSkipper | None], StepEstimates]]:
            changed = scenario.model_copy(update={"steps": steps})
            own = job if steps == scenario.steps else build_planned_job(changed, task, network_built=True)
            return own, partial(estimate, changed, own, self._repeats)

        def record() -> StepEstimates:
            if has_default_steps(scenario):
                return SteadyPeriodPlanner(scenario, job, make_run, self._observed).record()
            return estimate(scenario, job, self._repeats)

        estimates = load_or_record(scenario, record) if self._repeats else record()
        planned = make_run(estimates.recording.count_steps())[0] if has_default_steps(scenario) else job
        self._recorded.append((key, (planned, estimates)))
        return planned, estimates

    def replay(self, recording: RecordedSteps, scenario: Scenario, **options: Any) -> Replay:
        """Return the :func:`replay` of a recording under the timing settings of ``scenario``."""
        _, simulator, shared = self._get_cluster(scenario)
        return replay(recording, scenario, shortcuts=self._shortcuts, shared=shared, simulator=simulator, **options)


def build_planned_job(scenario: Scenario, task: Task, network_built: bool) -> Job:
    """Return the job of a scenario whose model is on the meta device."""
    job = build_job(scenario, configure_task(scenario, task, network_built=network_built), planned=True)
    return SplitJob(**{field.name: getattr(job, field.name) for field in fields(job)})


def build_meta_task(scenario: Scenario) -> Task:
    """Check that a scenario can be estimated, and build its model on the meta device."""
    _check_plannable(scenario)
    with translate_meta_errors(scenario):
        if scenario.mesh.tensor == 1:
            return build_expert_parallel_task(scenario) if scenario.mesh.experts > 1 else build_workload(scenario, META)
        task = build_tensor_parallel_task(scenario)
    check_tensor_passes(scenario, task)
    return task


def _check_plannable(scenario: Scenario) -> None:
    if not scenario.schedule.timeless:
        raise InputError(
            f"schedule.name: got {scenario.schedule.name!r}, which depends on message arrival order, so its workers "
            "have no common steps to estimate; expected a schedule such as 'every_step' or 'gossip', or run a small "
            "model instead"
        )
    check_size(scenario, planned=True)
