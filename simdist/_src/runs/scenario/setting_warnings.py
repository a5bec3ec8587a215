"""Warnings about settings that have no effect on a given model, and errors for settings that cannot apply."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import prod
from typing import Any

from simdist._src.base.errors import InputError, join_first, suggest
from simdist._src.base.settings.units import format_epochs, format_rate
from simdist._src.clock.network.traces.reader import read_trace_file
from simdist._src.clock.timing.compute.profiles import ProfileFile
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.models.workload import ParamSpec, Task
from simdist._src.runs.scenario.combinations import read_setting
from simdist._src.runs.scenario.compression_warnings import review_compression
from simdist._src.runs.scenario.link_rates import depends_on_bandwidth, find_missing_units, get_other_rate_settings
from simdist._src.runs.scenario.method_warnings import find_method_deviations
from simdist._src.runs.scenario.precision_warnings import (
    review_compute_dtype,
    review_gpu_settings,
    review_loss_dtype,
)
from simdist._src.runs.scenario.scenario import Scenario
from simdist._src.runs.scenario.sections import PrecisionSettings
from simdist._src.runs.scenario.stacking import suggest_stacking
from simdist._src.runs.scenario.variable_length import review_expected_ratios
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.parallelism.update_batches import find_smallest_batch
from simdist._src.training.schedules import Job

#: A budget of one epoch is rounded to whole steps.
_MAX_SILENT_EPOCHS = 1.05
#: Generic optimizer settings, which are not reported as ignored.
_GENERIC_KEYS = {"name", "lr", "auxiliary", "weight_decay"}


def review_settings(scenario: Scenario, job: Job, planned: bool = False) -> list[str]:
    """Check the scenario's settings against its model, and return the notes to show before the run.

    Args:
        planned: whether this is for ``simdist plan``, which computes no losses and may have no data.

    Raises:
        InputError: if a setting is incompatible with the model or schedule.
    """
    task = job.task
    updated = [param for unit in task.units for param in unit.params if param.moves]
    _check_groups(scenario, updated)
    inner = scenario.schedule.averages("shards", job)
    return [
        *task.notes,
        *(read_trace_file(trace).notes if (trace := scenario.network.trace) else ()),
        *_note_repeats(scenario, task),
        *_note_chunk(scenario, task),
        *([] if planned or job.precision.loss_scale else suggest_stacking(scenario, task)),
        *_note_decay(scenario, inner),
        *_note_checkpointing(scenario, task),
        *_note_cycles(scenario, planned and scenario.losses is None),
        *scenario.schedule.review(job),
        *(scenario.schedule.review_plan(job) if planned else []),
        *(review_expected_ratios(scenario) if planned else []),
        *_note_warmup(scenario, job),
        *([] if planned else _note_rates_and_averages(scenario, job)),
        *review_clipping(inner),
        *_note_auxiliary(scenario.optimizer.unwrap(), updated),
        *review_compression(scenario, job),
        *_note_stages(scenario, job, planned),
        *_note_prerequisites(scenario, job),
        *_note_mesh(scenario, inner),
        *_note_late_messages(scenario, inner),
        *find_method_deviations(scenario, job),
        *_note_frozen(task),
        *([] if planned else review_loss_dtype(scenario, job)),
        *find_missing_units(scenario.network),
        *_note_bandwidth(scenario),
        *review_compute_dtype(scenario),
        *review_gpu_settings(scenario),
    ]


def _note_repeats(scenario: Scenario, task: Task) -> Iterator[str]:
    batch = getattr(scenario.workload, "batch", None)
    if task.examples is None or batch is None:
        return
    workers = scenario.mesh.shape.per_stage.workers
    per_step = workers * scenario.accumulate * batch
    if task.examples < per_step:
        micros = f" x {scenario.accumulate} micro-batches" if scenario.accumulate > 1 else ""
        yield (
            f"workload.batch: {batch} x {workers} workers{micros} is {per_step} examples per step, but the "
            f"training data has {task.examples}, so a step repeats examples (workload.repeat: true hides this note)"
        )
    elif (sampler := task.sampler) is not None and sampler.window > 1:  # other datasets are meant for many epochs
        smallest = sampler.length
        data = "the training data"
        if task.data_shards is not None:  # all shards supply equal shares
            smallest = int(task.data_shards.lengths.min()) * len(task.data_shards.lengths)
            data = "the smallest data shard"
        if (epochs := scenario.steps * sampler.read_per_step / smallest) > _MAX_SILENT_EPOCHS:
            yield (
                f"the run takes {format_epochs(epochs)} of {data}; repeated text can change which method wins, so use "
                "a larger workload.corpus (workload.repeat: true hides this note)"
            )


def _note_stages(scenario: Scenario, job: Job, planned: bool) -> Iterator[str]:
    stages, micros = scenario.mesh.stages, scenario.accumulate
    if job.stages and job.stages[0].in_flight < stages:
        yield (
            f"accumulate: {micros} micro-batches cannot fill {stages} stages, which idle for at least "
            f"{(stages - 1) / (micros + stages - 1):.0%} of a step; raise accumulate and lower workload.batch"
        )
    if job.stages and scenario.mesh.shards > 1 and scenario.mesh.reshard_after_forward is False:
        yield "mesh.reshard_after_forward: false has no effect because stages keep their parameters by default"
    if job.stages and scenario.mesh.shards > 1 and scenario.mesh.sharding != "full" and not planned:
        yield "mesh.sharding: stages gather once per step anyway, so this saves only the gathers of frozen parameters"
    if job.stages and job.compressions.whole:
        yield f"compression.replicas: each of the {stages} stages compares only its own gradients"


def _note_prerequisites(scenario: Scenario, job: Job) -> Iterator[str]:
    """Warn about settings that differ from their defaults, but modify something that another setting turns off."""
    mesh, rates, compute = scenario.mesh, scenario.lr_schedule, scenario.compute
    # param_dtype also overrides the compute dtype that a narrower wire.params implies.
    plain = scenario.model_copy(update={"precision": PrecisionSettings()})
    same_dtype = scenario.precision.param_dtype == scenario.dtype == plain.computes_in
    conditions = {
        "accumulate_sync": (scenario.accumulate == 1, "accumulate is 1"),
        "precision.param_dtype": (same_dtype, "it is already the run's dtype"),
        "precision.cast_forward_inputs": (job.precision.compute is None, "precision.param_dtype is null"),
        "precision.growth_interval": (job.precision.loss_scale is None, "the loss is not scaled"),
        "mesh.sequence_parallel": (mesh.tensor == 1, "mesh.tensor is 1"),
        "mesh.reshard_after_forward": (mesh.shards == 1, "mesh.shards is 1"),
        "mesh.sharding": (mesh.shards == 1, "mesh.shards is 1"),
        "lr_schedule.final": (rates.shape in ("constant", "step"), f"lr_schedule.shape is {rates.shape}"),
        "lr_schedule.gamma": (rates.shape != "step", f"lr_schedule.shape is {rates.shape}"),
        "lr_schedule.reference_batch": (rates.scaling == "none", "lr_schedule.scaling is none"),
        "lr_schedule.warmup_from": (not rates.warmup, "lr_schedule.warmup is 0"),
        "compute.mbu": (
            compute.memory_bytes_per_second is None,
            "the device has no memory bandwidth (compute.peak_memory)",
        ),
        "compute.contention": (
            bool(compute.contention) and scenario.overlap.policy == "none",
            "overlap.policy is none",
        ),
    }
    if scenario.accumulate_sync == "shards" and mesh.shards == 1:
        conditions["accumulate_sync"] = (True, "mesh.shards is 1")
    conditions["engine.transport"] = (not scenario.lockstep, "workers that are not in lockstep communicate through Ray")
    if mesh.sharding != "full":
        conditions["mesh.reshard_after_forward"] = (True, f"mesh.sharding is {mesh.sharding}")
    for key, (idle, reason) in conditions.items():
        value, default = read_setting(scenario, key)
        if idle and value != default:
            yield f"{key}: {str(value).lower()} has no effect because {reason}"


def _note_chunk(scenario: Scenario, task: Task) -> Iterator[str]:
    chunk = scenario.engine.chunk
    if chunk is not None and not (task.joins or task.vectorises):
        yield (
            f"engine.chunk: {chunk} has no effect because this model runs one worker at a time; set workload.joins: "
            "true if the loss is a mean over equally weighted examples"
        )


def _check_groups(scenario: Scenario, updated: list[ParamSpec]) -> None:
    names = [param.name for param in updated]
    for pattern in scenario.weight_decay_groups:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise InputError(
                f"weight_decay_groups: got {pattern!r}, which matches no trained parameter; expected names such as "
                f"{', '.join(names[:8])}.{suggest(pattern, names)}"
            )


def _note_checkpointing(scenario: Scenario, task: Task) -> Iterator[str]:
    if (mode := scenario.activation_checkpointing) != "none" and all(unit.root for unit in task.units):
        yield f"activation_checkpointing: {mode} has no effect because the model is one FSDP unit; see workload.units"


def _note_decay(scenario: Scenario, job: Job) -> Iterator[str]:
    updated = [param for unit in job.task.units for param in unit.params if param.moves]
    rule = scenario.optimizer.unwrap()
    # Do not warn about the optimizer's default, which the user did not set.
    default = type(rule).model_fields["weight_decay"].default
    if (
        rule.matrix_decay > 0
        and rule.weight_decay != default
        and not any(param.role == "matrix" and job.decay_of(param.name) is None for param in updated)
    ):
        yield (
            f"optimizer.weight_decay: {rule.matrix_decay:g} has no effect because it applies to hidden matrices and "
            f"{_explain_no_decay(updated)}; see workload.roles and weight_decay_groups"
        )


def _explain_no_decay(updated: list[ParamSpec]) -> str:
    if any(param.role == "matrix" for param in updated):
        return "weight_decay_groups overrides all of them"
    return f"no parameter has the role matrix ({_format_roles(updated)})"


def _format_roles(updated: list[ParamSpec]) -> str:
    return ", ".join(f"{count} {role}" for role, count in Counter(param.role for param in updated).items())


def _note_cycles(scenario: Scenario, planned: bool) -> Iterator[str]:
    """Warn if the run is shorter than the period of its schedule or optimizer, such as DiLoCo's sync interval.

    For an estimate without training (``planned``), also warn if the steps are not a whole number of periods.
    """
    if planned and scenario._has_default_steps:
        return
    steps = scenario.steps
    for key, method in (("schedule", scenario.schedule), ("optimizer", scenario.optimizer)):
        if steps < method.cycle or (planned and steps % method.cycle):
            line = f"{key}: {method.name} has a cycle of {method.cycle} steps; got {steps}"
            advice = f", so the average step is not representative of a full run; use --set steps={method.cycle}"
            yield line + (advice if planned else "")


def _note_rates_and_averages(scenario: Scenario, job: Job) -> Iterator[str]:
    rates, swa, steps = scenario.lr_schedule, scenario.evaluation.swa, scenario.steps
    if rates.scaling != "none":
        yield (
            f"lr_schedule.scaling: {job.batch_size} examples per optimizer step multiply the learning rate by "
            f"{rates.compute_scale(job.batch_size):.3g}"
        )
    elif rates.warmup_from == "unscaled" and rates.warmup:
        yield "lr_schedule.warmup: has no effect because it starts at the unscaled rate and scaling is none"
    if late := [milestone for milestone in rates.milestones if milestone >= steps]:
        yield f"lr_schedule.milestones: {late} have no effect because the run has {steps} steps"
    if swa is not None and swa.count_models(steps) < 2:
        yield f"evaluation.swa: has no effect because the run ends before step {swa.start + swa.every}"


def _note_warmup(scenario: Scenario, job: Job) -> Iterator[str]:
    warmup, steps = scenario.lr_schedule.warmup, scenario.steps
    if warmup > steps:
        share = scenario.lr_schedule.at_batch_size(steps - 1, steps, 1.0, job.batch_size)
        yield (
            f"lr_schedule.warmup: {warmup} steps exceeds the run's {steps}, so the learning rate only reaches "
            f"{share:.3g} of optimizer.lr"
        )


def _note_auxiliary(rule: Rule, updated: list[ParamSpec]) -> list[str]:
    """Warn if the chosen matrix optimizer updates no parameter, so that all use its fallback, such as AdamW."""
    assigned = [param for param in updated if rule.rule_for(param.role) is rule]
    if not updated or any(rule.select_for_shape(param.shape) is rule for param in assigned):
        return []
    if assigned:
        shapes = ", ".join(sorted({" x ".join(map(str, param.shape)) for param in assigned}))
        return [f"{rule.name}: supports none of these matrix shapes ({shapes}); all use auxiliary AdamW"]
    line = (
        f"{rule.name}: no parameter has the role matrix ({_format_roles(updated)}); all {len(updated)} use auxiliary "
        f"{rule.rule_for(updated[0].role).name}"
    )
    given = [key for key in find_non_default_settings(rule) if key not in _GENERIC_KEYS]
    if given:
        line += f", which ignores optimizer.{', optimizer.'.join(given)}; mark matrices in workload.roles"
    return [line]


def find_non_default_settings(rule: Rule) -> dict[str, Any]:
    """Return the optimizer's optional settings that differ from their defaults."""
    fields = type(rule).model_fields
    values = {key: getattr(rule, key) for key, field in fields.items() if not field.is_required()}
    return {key: value for key, value in values.items() if value != fields[key].get_default(call_default_factory=True)}


def _note_mesh(scenario: Scenario, job: Job) -> Iterator[str]:
    """Warn about settings of the mesh that have no effect."""
    mesh = scenario.mesh
    if mesh.one_hop and mesh.replicas > 2 and scenario.schedule.uniform:
        yield f"mesh.one_hop: has no effect because the mesh has {mesh.replicas} replicas instead of two"
    if mesh.gradient_sync is not None and not (
        mesh.replicas > 1 and any(piece.synced for piece in job.layout().moving)
    ):
        reason = (
            "the mesh has one replica" if mesh.replicas == 1 else f"{scenario.optimizer.name} averages no gradients"
        )
        yield f"mesh.gradient_sync: {mesh.gradient_sync} has no effect because {reason}"
    if mesh.matrix_batches is not None and not (job.mesh.workers > 1 and job.layout().batched):
        reason = "there is one worker" if job.mesh.workers == 1 else f"{scenario.optimizer.name} batches no matrices"
        yield f"mesh.matrix_batches: {mesh.matrix_batches} has no effect because {reason}"
    if mesh.shard_dim is not None and not job.shard_dims:
        yield (
            f"mesh.shard_dim: {mesh.shard_dim} has no effect because no parameter has much less padding along another "
            "dimension that the training method supports"
        )


def _note_late_messages(scenario: Scenario, job: Job) -> Iterator[str]:
    """Say what keeps the optimizer's messages between replicas from overlapping, if the policy would let them."""
    if not scenario.overlap.overlaps_updates or job.mesh.replicas == 1 or job.stages:
        return
    assignments = job.layout().assignments
    sending = [a for a in assignments if a.rule.syncs_replicas(a.stack.shape, a.stack.mesh)]
    causes = {
        "clip_grad_norm": job.clip_grad_norm is not None,
        "a second gradient": job.gradient_rule is not None,
        "its update": any(a.rule.couples_stacks or a.rule.needs_closure for a in assignments),
    }
    if cause := next((name for name, applies in causes.items() if applies), None):
        if sending:
            yield f"overlap: {job.rule.name} sends after the backward pass, because {cause} needs all gradients at once"
        return
    for a in assignments:
        batch = find_smallest_batch(a)
        is_declared = a in sending and a.rule.count_smallest_batch(a.stack) == len(a.stack.names) > a.stack.mesh.owners
        if batch.obstacle or is_declared:
            reason = batch.obstacle or f"it sets {'adapts_costs' if a.rule.adapts_costs else 'count_smallest_batch'}"
            yield (
                f"overlap: {a.rule.name} waits for the last gradient of a stack of equally shaped parameters before it "
                f"updates any or sends their messages, because {reason} (docs/extension_reference.md#overlap)"
            )
            return


def _note_frozen(task: Task) -> Iterator[str]:
    """Report the parameters that are frozen or do not contribute to the loss."""
    params = [param for unit in task.units for param in unit.params]
    frozen = [param for param in params if not param.trained]
    if frozen:
        elements, total = (sum(prod(p.shape) * p.placement.experts for p in group) for group in (frozen, params))
        yield (
            f"{len(frozen)} of {len(params)} parameters are frozen ({elements:,} of {total:,} elements): they are "
            "sharded and gathered like the others, but have no gradients"
        )
    unused = [param.name for param in params if param.trained and not param.reached]
    if unused:
        yield f"the loss does not depend on {join_first(unused, 3)}: these parameters are not updated"


def _note_bandwidth(scenario: Scenario) -> list[str]:
    """Warn if ``network.bandwidth`` is set but applies to no link."""
    network, default = scenario.network, type(scenario.network).model_fields["bandwidth"].default
    # A scalar rate leaves the other links at network.bandwidth, but a matrix or file may cover all links.
    others = [key for key, value in get_other_rate_settings(network).items() if not isinstance(value, float)]
    if network.bandwidth == default or not others or depends_on_bandwidth(network, scenario.workers, [default]):
        return []
    rate, source = format_rate(network.bandwidth), f"network.{others[0]} sets their rates"
    return [f"network.bandwidth: {rate} applies to none of the links; {source}, and network.speed scales all of them"]


def describe_measured_times(scenario: Scenario, task: Task, compute: ComputeModel) -> Iterator[str]:
    """Yield notes on the work that the user's measured compute times omit, and on the codecs with measured times."""
    if compute.profile is not None:
        profile = ProfileFile(compute.source, compute.profile)
        missing = profile.list_unmeasured([unit.name for unit in task.units], scenario.optimizer.unwrap().name)
        if missing:
            device = scenario.compute.device
            yield f"compute.profile: has no times for {', '.join(missing)}; they are estimated for {device}"
    times = compute.codecs
    if times is not None and times.measured:
        names = dict.fromkeys(name for name, _ in times.measured)
        largest = min(points[-1][0] for points in times.measured.values())
        yield (
            f"compute.codec: measured times are used for {', '.join(names)} regardless of compute.device, and are "
            f"scaled linearly above {largest:.3g} elements"
        )


def review_clipping(job: Job) -> list[str]:
    """Return notes if ``clip_grad_scope`` has no effect or adds an all-reduce to the training step of ``job``."""
    if job.clips_before_averaging:
        return []
    if job.clips_replicas:
        reason = "clip_grad_norm is null" if job.clip_grad_norm is None else "no step averages gradients over replicas"
        return [f"clip_grad_scope: replica has no effect because {reason}"]
    if job.clip_grad_norm is None or all(piece.synced for piece in job.layout().moving):
        return []
    return [
        (
            f"clip_grad_norm: {job.rule.name} never forms the mean gradient, so its norm costs an extra all-reduce of "
            "the gradients in every step; clip_grad_scope: replica clips each replica's own gradient without it"
        )
    ]
