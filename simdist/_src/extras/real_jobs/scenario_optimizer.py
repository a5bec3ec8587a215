"""Construction of a real optimizer and learning rate scheduler from the configuration of a simulated run (scenario)."""

from __future__ import annotations

import os
import warnings
from collections import defaultdict
from collections.abc import Mapping
from contextlib import nullcontext
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_bundled_imports
from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.real_jobs.automatic_buckets import resolve_buckets, sends_buckets
from simdist._src.extras.real_jobs.gradient_norms import Clipping
from simdist._src.extras.real_jobs.group_settings import ParamGroup
from simdist._src.extras.real_jobs.local_updates import LocalUpdateOptimizer, OuterLoop
from simdist._src.extras.real_jobs.optimizer import RuleOptimizer
from simdist._src.extras.real_jobs.optimizer_base import RuleOptimizerBase
from simdist._src.extras.real_jobs.process_groups import Replicas
from simdist._src.extras.real_jobs.scheduler import UpdateScheduler
from simdist._src.extras.real_jobs.streaming_updates import StreamingOptimizer
from simdist._src.extras.real_jobs.uncarried_settings import check_supported, list_uncarried_settings
from simdist._src.models.workload import Task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import load_scenario, override
from simdist._src.training.optimizers.learning_rate import LearningRate
from simdist._src.training.parallelism import Compressions
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.every_step import EveryStep
from simdist._src.training.schedules.local.local_sgd import LocalSGD
from simdist._src.training.schedules.local.outer_loop import OuterLoopSchedule
from simdist._src.training.schedules.local.streaming_diloco import StreamingDiLoCo
from simdist._src.worker.codecs import native

#: The programs of the schedules that a training script can run.
SCRIPT_PROGRAMS = (EveryStep.program, OuterLoopSchedule.program, LocalSGD.program, StreamingDiLoCo.program)


def build_optimizer(
    scenario: Scenario | str | os.PathLike[str],
    model: nn.Module,
    settings: Mapping[str, Any] | None = None,
    *,
    replicas: Replicas = None,
    roles: Mapping[str, str] | None = None,
    find_unused_parameters: bool = False,
    trust: bool = False,
) -> tuple[torch.optim.Optimizer, LambdaLR]:
    """Return an optimizer and a scheduler that train ``model``, under DDP or FSDP2, as a simulated scenario does.

    They reproduce the scenario's optimizer, learning rate schedule, weight decay, clipping, codecs, compression and
    overlap. With a training method such as ``diloco``, ``muloco`` or ``sparseloco``, ``step()`` also takes the outer
    step after each round of local steps. Step the scheduler after each ``step()``, and do not clip again. The optimizer
    has the methods of :class:`OrthDion`. Evaluate and save the model within ``optimizer.average_replicas()``.

    By default, the job takes and prints the number of buckets that a plan of the scenario takes.

    Examples:
        >>> scenario = Scenario(workload={"name": "teacher"}, optimizer={"name": "muon", "lr": 0.02})
        >>> model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
        >>> optimizer, scheduler = build_optimizer(scenario, model, {"steps": 1000, "lr_schedule.warmup": 4})
        >>> optimizer.param_groups[0]["lr"]
        0.005

    Args:
        scenario: A simulated run's configuration, its Python or YAML file, or a run folder.
        model: The model to train, before or after DDP wraps it, and after ``fully_shard``.
        settings: Overrides by dotted key. Set ``steps`` to the length of the job, over which the learning rate decays.
        replicas: The data-parallel process group, 1-D mesh or model to synchronize over. By default, ``model``.
        find_unused_parameters: Whether a gradient may be None on some replicas, if ``replicas`` is not a DDP module.
        roles: Maps name patterns to ``matrix``, ``embedding``, etc. By default, the scenario's ``workload.roles``.
        trust: Whether to import code that is stored with a run folder or YAML file.

    Raises:
        InputError: If the scenario is invalid, uses neither per-step gradient averaging nor an outer optimizer, or has
            a setting without which the job would be another method, such as ``privacy`` or ``compression.shards``.

    Warns:
        UserWarning: Once, naming the settings that are left to the script, such as ``accumulate``. Later, if the job
            outlasts the decay of its learning rate.
    """
    if not isinstance(model, nn.Module):
        raise InputError(f"model: got a value of type {type(model).__name__}; expected a torch.nn.Module")
    source = None if isinstance(scenario, Scenario) else Path(scenario)
    guard = nullcontext if source is None else partial(block_bundled_imports, source, trusted=trust)
    with guard():
        original = scenario if isinstance(scenario, Scenario) else load_scenario(os.fspath(scenario))
    scenario = override(original, settings or {})
    if scenario.privacy is not None:
        raise InputError(
            "privacy: an optimizer does not see per-example gradients, so the job would have no privacy guarantee; "
            "expected the settings {'privacy': None}, and a library such as Opacus to clip and add noise"
        )
    check_supported(scenario, model)
    milestones = scenario.lr_schedule.milestones
    moves_milestones = not {"lr_schedule", "lr_schedule.milestones"}.isdisjoint(settings or ())
    if milestones and scenario.steps != original.steps and not moves_milestones:
        raise InputError(
            f"lr_schedule.milestones: got {[*milestones]}, which belong to {original.steps} steps; expected those for "
            f"{scenario.steps} steps in the settings too"
        )
    with guard():  # a plan builds the scenario's model
        scenario, choice = resolve_buckets(scenario, source)
    if choice and not (dist.is_initialized() and dist.get_rank()):
        print_notice(choice)
    job = _describe_job(scenario)
    options = {
        "replicas": model if replicas is None else replicas,
        "roles": getattr(scenario.workload, "roles", None) if roles is None else roles,
        "seed": scenario.seed,
        "find_unused_parameters": find_unused_parameters,
    }
    optimizer = _create_optimizer(scenario, job, model, options)
    if scenario.clip_grad_norm is not None:
        is_per_replica = scenario.clip_grad_scope == "replica" or optimizer._is_local
        optimizer._clipping = Clipping(scenario.clip_grad_norm, is_per_replica)
    if communicators := getattr(scenario.overlap, "communicators", None):
        optimizer._communicators = communicators
    if scenario.weight_decay_groups:
        _divide_by_weight_decay(optimizer, job)
    notes = list_uncarried_settings(scenario, optimizer, model)
    if notes:
        warnings.warn("\n  ".join(["these settings of the scenario are not carried over:", *notes]), stacklevel=2)
    batch_size = scenario.schedule.count_batch_workers(job) * job.accumulate * job.micro_batch
    return optimizer, UpdateScheduler(optimizer, partial(_compute_rate, job.lr_schedule, job.steps, batch_size))


def _describe_job(scenario: Scenario) -> Job:
    """Return a simulated run's optimizer, mesh and learning rate settings as a ``Job`` config without model or data."""
    batch = getattr(scenario.workload, "batch", None)
    if scenario.lr_schedule.scaling != "none" and not isinstance(batch, int):
        raise InputError(
            f"lr_schedule.scaling: got {scenario.lr_schedule.scaling!r} with a workload that sets no batch; expected "
            "'none' and a scaled optimizer.lr"
        )
    return Job(
        task=cast("Task", None),
        rule=scenario.optimizer.unwrap(),
        mesh=scenario.mesh.shape.per_stage,
        steps=scenario.steps,
        seed=scenario.seed,
        lr_schedule=scenario.lr_schedule,
        compressions=Compressions(scenario.compression.replicas),
        accumulate=scenario.accumulate,
        weight_decay_groups=scenario.weight_decay_groups,
        micro_batch=batch if isinstance(batch, int) else 1,
    )


def _create_optimizer(scenario: Scenario, job: Job, model: nn.Module, options: dict[str, Any]) -> RuleOptimizerBase:
    schedule = scenario.schedule
    # Drop codecs that only name the scenario's dtype, so that those tensors are sent in the model's dtype.
    codecs = {kind: codec for kind, codec in scenario.codecs.items() if codec != native(scenario.dtype)}
    wire: dict[str, str] = {kind: codecs[kind] for kind in ("factors", "statistics") if kind in codecs}
    gradient_codec = codecs.get("outer") if "outer" in scenario.codecs else codecs.get("grads")
    between_replicas = wire | ({"grads": gradient_codec} if gradient_codec else {})
    options = options | {"one_hop": scenario.mesh.one_hop}
    if type(schedule).program is EveryStep.program:
        if scenario.mesh.replicas == 1:
            return RuleOptimizer(model, job.rule, wire=wire, **options)
        options["buckets"] = getattr(scenario.overlap, "buckets", None) if sends_buckets(scenario) else None
        return RuleOptimizer(model, job.rule, wire=between_replicas, compression=job.compressions.replicas, **options)
    if not isinstance(schedule, OuterLoopSchedule) or type(schedule).program not in SCRIPT_PROGRAMS:
        raise InputError(
            f"schedule: got {schedule.name!r}, which a training script cannot run; expected every_step, or an outer "
            "optimizer: diloco, muloco, sparseloco, streaming_diloco or local_sgd"
        )
    outer = schedule.averages("replicas", job)
    scale = partial(schedule.compute_matrix_scale, job)
    warmup = schedule.cycle - schedule.every
    compression = outer.compressions.replicas
    loop = OuterLoop(schedule.every, outer.rule, between_replicas, compression, scale, warmup, job.steps)
    if warmup and "grads" in codecs and scenario.mesh.replicas > 1:
        wire["grads"] = codecs["grads"]
    inner = schedule.averages("shards", job).rule
    if isinstance(schedule, StreamingDiLoCo):
        return StreamingOptimizer(model, inner, loop, schedule, wire=wire, **options)
    return LocalUpdateOptimizer(model, inner, loop, wire=wire, **options)


def _divide_by_weight_decay(optimizer: RuleOptimizerBase, job: Job) -> None:
    """Apply the per-parameter weight decays of the training config ``job``, by splitting ``optimizer.param_groups``."""
    names = [name for group in optimizer.param_groups for name in group["param_names"]]
    for pattern in job.weight_decay_groups:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise InputError(
                f"weight_decay_groups: got {pattern!r}, which matches no parameter; expected names such as "
                f"{', '.join(names[:8])}"
            )
    groups: list[dict[str, Any]] = []
    for group in optimizer.param_groups:
        by_decay: dict[float, dict[str, Tensor]] = defaultdict(dict)
        for name, param in zip(group["param_names"], group["params"], strict=True):
            decay = job.decay_of(name)
            by_decay[group["weight_decay"] if decay is None else decay][name] = param
        for decay, params in by_decay.items():
            own = {"params": [*params.values()], "param_names": [*params], "weight_decay": decay}
            groups.append(ParamGroup(group | own, optimizer.rule))
    optimizer.param_groups[:] = groups


def _compute_rate(rates: LearningRate, steps: int, batch_size: int, step: int) -> float:
    """Return ``LambdaLR``'s multiplier at ``step``. The multiplier stays constant after the schedule ``rates`` ends.

    ``steps`` is the schedule's length. Some schedules scale with ``batch_size``, the number of examples per step.
    """
    factor = rates.at_batch_size(min(step, steps), steps, 1.0, batch_size)
    if step == steps + 1 and rates.shape != "constant":
        warnings.warn(
            f"steps: the job has outlasted its {steps} steps, so the learning rate stays at {factor:g} times its peak; "
            "pass the job's length to build_optimizer, as in {'steps': 10_000}",
            stacklevel=1,
        )
    return factor
