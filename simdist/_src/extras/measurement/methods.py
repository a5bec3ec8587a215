"""Which scenarios can run as real jobs, which of their steps are timed, and how such a job is simulated."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch

from simdist._src.extras.planner.step_patterns import combine_patterns, list_method_patterns
from simdist._src.extras.real_jobs.automatic_buckets import resolve_buckets, sends_buckets
from simdist._src.extras.real_jobs.scenario_optimizer import SCRIPT_PROGRAMS
from simdist._src.models.module_adapter.layout import unit_of
from simdist._src.models.module_adapter.module_task import ModuleTask
from simdist._src.models.workload import Task, find_own_layers
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.parallelism.job import Job
from simdist._src.worker.codecs import Cast
from simdist._src.worker.codecs.config import get_cached_codec

#: The first steps allocate state, open connections and rebuild DDP's buckets.
_WARMUP_STEPS = 2
_FSDP_DTYPES = (torch.float64, torch.float32, torch.bfloat16, torch.float16)


class Window(NamedTuple):
    """The steps of a job: ``warmup`` untimed ones, then ``periods`` times the ``period`` after which they repeat."""

    warmup: int
    period: int
    periods: int

    @property
    def steps(self) -> int:
        return self.warmup + self.period * self.periods

    def average_periods(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each timed period, given a value for each step."""
        starts = range(self.warmup, self.steps, self.period)
        return [statistics.fmean(values[start : start + self.period]) for start in starts]

    def summarize(self, values: Sequence[float]) -> float:
        """Return the mean step of the median period, given a value for each step."""
        return statistics.median(self.average_periods(values))

    def find_skew(self, starts: Sequence[Sequence[float]]) -> float:
        """Return the seconds between the first and the last rank, given when each rank starts each step."""
        return self.summarize([max(times) - min(times) for times in zip(*starts, strict=True)])


def find_window(scenario: Scenario, job: Job, periods: int) -> Window:
    """Return the steps that cover the method's start-up and ``periods`` of its periods."""
    rounds = scenario.schedule.find_step_pattern(scenario.mesh.shape, job.steps)
    pattern = rounds.combine(combine_patterns(list_method_patterns(scenario, job, rounds)))
    return Window(pattern.startup + _WARMUP_STEPS, pattern.period, periods)


def prepare_scenario(scenario: Scenario, steps: int = 0) -> Scenario:
    """Return the scenario for one process, and long enough that its special last step is not among ``steps``."""
    scenario, _ = resolve_buckets(scenario)  # on its own network, as in the user's job
    engine = scenario.engine.model_dump(include={"device", "threads", "deterministic"})
    device = {"device": "cpu-core"} if engine["device"] == "cpu" else _select_device(scenario)
    changes = {"engine": engine | {"name": "inline"}, "compute": device, "network": {"topology": "star"}}
    return override(scenario, changes | {"diagnostics": {}, "steps": max(scenario.steps, steps + 1)})


def _select_device(scenario: Scenario) -> dict[str, Any]:
    """Return the scenario's device, for which the profile will be valid, without its other compute settings."""
    return scenario.compute.model_dump(include={"device", "peak_flops", "peak_memory"}, exclude_defaults=True)


def match_job_schedule(scenario: Scenario, skew_seconds: float | None = None) -> dict[str, Any]:
    """Return the overrides under which the simulation sends its messages when the real job does.

    ``skew_seconds`` is how far local steps let gloo's ranks drift apart. Above the latency, it slows an all-to-all.
    """
    changes: dict[str, Any] = {}
    if skew_seconds is not None:
        changes["network.collectives"] = f"gloo(apart={skew_seconds:.2g})"
    mesh = scenario.mesh
    has_streams = scenario.engine.device == "cuda" and mesh.shards > 1
    syncs_every_step = mesh.replicas > 1 and not scenario.schedule.differs
    if sends_buckets(scenario):
        return changes if has_streams or mesh.shards == 1 else changes | {"overlap.prefetch": 0}
    if scenario.overlap.policy != (policy := "fsdp" if has_streams else "none"):
        changes["overlap.policy"] = policy
    if syncs_every_step and mesh.gradient_sync != "once":
        changes["mesh.gradient_sync"] = "once"
    return changes


def uses_fsdp(scenario: Scenario) -> bool:
    """Return whether the job needs ``fully_shard``, which on one shard only casts the parameters."""
    return scenario.mesh.shards > 1 or scenario.computes_in != scenario.dtype


def select_fsdp_dtypes(scenario: Scenario) -> tuple[torch.dtype, torch.dtype]:
    """Return the dtypes in which FSDP2 gathers the parameters and reduces the gradients."""
    return _find_cast(scenario, "params") or scenario.torch_dtype, _find_cast(scenario, "grads") or scenario.torch_dtype


def _find_cast(scenario: Scenario, kind: str) -> torch.dtype | None:
    codec = get_cached_codec(scenario.codecs[kind])
    return codec.dtype if isinstance(codec, Cast) and codec.dtype in _FSDP_DTYPES else None


def list_setting_obstacles(scenario: Scenario) -> list[str]:
    """Return the settings without which a real job would be another method."""
    mesh = scenario.mesh
    schedule = scenario.schedule
    syncs_often = scenario.accumulate > 1 and scenario.accumulate_sync == "every" and mesh.replicas > 1
    obstacles = {
        f"schedule={schedule.name}": type(schedule).program not in SCRIPT_PROGRAMS,
        "schedule.membership": getattr(schedule, "membership", None),
        f"optimizer={scenario.optimizer.name}": scenario.optimizer.ascent_radius,
        **{f"mesh.{key}={getattr(mesh, key)}": getattr(mesh, key) > 1 for key in ("stages", "tensor", "experts")},
        f"mesh.sharding={mesh.sharding}": mesh.sharding != "full",
        f"wire.params={scenario.wire.params}": not _find_cast(scenario, "params"),
        f"wire.grads={scenario.wire.grads} with shards": mesh.shards > 1 and not _find_cast(scenario, "grads"),
        f"wire.vectors={scenario.wire.vectors}": scenario.wire.vectors,
        "workload.split": getattr(scenario.workload, "split", None),
        "compression.shards": scenario.compression.shards,
        "accumulate_sync=every with replicas": syncs_often,
        "activation_checkpointing=selective": scenario.activation_checkpointing == "selective",
        "precision.matmul=fp8": scenario.precision.matmul == "fp8",
        "attack": scenario.attack,
        "privacy": scenario.privacy,
    }
    found = [setting for setting, applies in obstacles.items() if applies]
    return found or ([] if scenario.lockstep_by_default else ["workers that issue different collectives"])


def list_model_obstacles(scenario: Scenario, task: Task) -> Iterator[str]:
    """Yield what ``fully_shard`` or activation checkpointing cannot do with the task's model."""
    if not isinstance(task, ModuleTask):
        needs_units = uses_fsdp(scenario) or scenario.activation_checkpointing != "none"
        if needs_units and not find_own_layers(task) and not all(unit.root for unit in task.units):
            yield "units of a Task without list_layers()"
    elif uses_fsdp(scenario):
        units = [unit.name for unit in task.units if not unit.root]
        homes: dict[torch.Tensor, str] = {}
        for name, param in task.module.named_parameters(remove_duplicate=False):
            if homes.setdefault(param, unit_of(name, units)) != unit_of(name, units):
                yield f"{name} in two units under fully_shard (set workload.units)"
    if scenario.mesh.shards > 1:
        for spec in (spec for unit in task.units for spec in unit.params if spec.moves and not spec.always):
            yield f"{spec.name}, which only some batches use, under fully_shard"
