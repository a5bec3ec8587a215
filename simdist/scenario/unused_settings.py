"""What a scenario's settings act on in its model: what acts on nothing is said, or refused where it was asked for."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import prod
from typing import TYPE_CHECKING, Any

import torch

from simdist.codecs.config import known_codec
from simdist.errors import InputError, suggest
from simdist.optimizers.base import Rule
from simdist.program.objective import Draw, MicroBatch
from simdist.scenario.link_rates import followed, other_rates, without_unit
from simdist.scenario.method_warnings import other_methods
from simdist.timing.compute.codec_profiles import codec_times
from simdist.timing.compute.profiles import read_profile
from simdist.units import format_rate

if TYPE_CHECKING:
    from simdist.scenario.scenario import Scenario
    from simdist.schedules import Job
    from simdist.workloads.workload import ParamSpec, Task

#: settings that every run has to have, or that say nothing of how the rule works
_PLAIN = {"name", "lr", "auxiliary", "weight_decay"}


def effects_of(scenario: Scenario, job: Job, planned: bool = False) -> list[str]:
    """Return lines that a user should read before the run.

    Args:
        planned: nothing will be trained: there are no losses, and maybe no data.

    Raises:
        InputError: for settings that the model or the schedule makes impossible.
    """
    task = job.task
    moving = [param for unit in task.units for param in unit.params if param.moves]
    _check_buffers(scenario, task)
    _check_clipping(scenario.schedule.averages("shards", job))
    _check_groups(scenario, moving)
    return [
        *task.notes,
        *_note_repeats(scenario, task),
        *_note_chunk(scenario, task),
        *_note_decay(scenario, job, moving),
        *_cycles(scenario, planned),
        *_warmup(scenario),
        *_rule(scenario.optimizer, moving),
        *_compression(scenario, job),
        *_over_replicas(scenario, scenario.schedule.averages("shards", job)),
        *other_methods(scenario, job),
        *_still(task),
        *([] if planned else _rounded_loss(scenario, job)),
        *without_unit(scenario.network),
        *_bandwidth(scenario),
        *_computes(scenario),
        *_contention(scenario),
        *_measured(scenario, task),
    ]


def _note_repeats(scenario: Scenario, task: Task) -> Iterator[str]:
    batch = getattr(scenario.workload, "batch", None)
    if task.examples is None or batch is None:
        return
    wanted = scenario.workers * scenario.accumulate * batch
    if task.examples < wanted:
        micros = f" x {scenario.accumulate} micro-batches" if scenario.accumulate > 1 else ""
        yield (
            f"workload.batch: {batch} x {scenario.workers} workers{micros} is {wanted} examples per step, but the "
            f"training data has {task.examples}, so a step repeats examples (workload.repeat: true hides this note)"
        )


def _check_buffers(scenario: Scenario, task: Task) -> None:
    found = task.buffers()
    if found and "buffers" not in scenario.schedule.trains:
        raise InputError(
            f"schedule.name: got {scenario.schedule.name!r} with a model whose buffer {min(found)!r} training changes "
            "(batch norm?); expected schedule 'every_step', or a model without such buffers (LayerNorm, GroupNorm)"
        )


def _note_chunk(scenario: Scenario, task: Task) -> Iterator[str]:
    chunk = scenario.engine.chunk
    if chunk is not None and not (task.joins or task.vectorises):
        yield (
            f"engine.chunk: {chunk} has no effect because this model runs one worker at a time; set workload.joins: "
            "true if the loss is a mean over equally weighted examples"
        )


def _check_clipping(job: Job) -> None:
    if job.clip_grad_norm is None:
        return
    for a in job.layout().assignments:
        if job.mesh.replicas > 1 and a.rule.syncs_replicas(a.stack.shape, a.stack.mesh):
            raise InputError(
                f"clip_grad_norm: got {job.clip_grad_norm:g} with optimizer {a.rule.name!r} on {job.mesh.replicas} "
                f"replicas, whose gradients of {a.parameters[0]!r} are never averaged, so that their norm is not "
                "known; expected null, one replica, or an optimizer that takes averaged gradients"
            )


def _check_groups(scenario: Scenario, moving: list[ParamSpec]) -> None:
    names = [param.name for param in moving]
    for pattern in scenario.weight_decay_groups:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise InputError(
                f"weight_decay_groups: got {pattern!r}, which matches no trained parameter; expected names such as "
                f"{', '.join(names[:8])}.{suggest(pattern, names)}"
            )


def _note_decay(scenario: Scenario, job: Job, moving: list[ParamSpec]) -> Iterator[str]:
    rule = scenario.optimizer
    auxiliary = getattr(rule, "auxiliary", None)
    if auxiliary is not None and auxiliary.weight_decay > 0:
        yield (
            f"optimizer.auxiliary.weight_decay: {auxiliary.weight_decay:g} has no effect on embeddings, heads or "
            "vectors because only hidden matrices decay; name other parameters in weight_decay_groups"
        )
    # a class's own default was not asked for
    usual = type(rule).model_fields["weight_decay"].default
    if (
        rule.matrix_decay > 0
        and rule.weight_decay != usual
        and not any(param.role == "matrix" and job.decay_of(param.name) is None for param in moving)
    ):
        yield (
            f"optimizer.weight_decay: {rule.matrix_decay:g} has no effect because it applies to hidden matrices and "
            f"{_no_matrix(moving)}; see workload.roles and weight_decay_groups"
        )


def _no_matrix(moving: list[ParamSpec]) -> str:
    if any(param.role == "matrix" for param in moving):
        return "weight_decay_groups decide for all of them"
    return f"no parameter has the role matrix ({_roles(moving)})"


def _roles(moving: list[ParamSpec]) -> str:
    counts: dict[str, int] = {}
    for param in moving:
        counts[param.role] = counts.get(param.role, 0) + 1
    return ", ".join(f"{count} {role}" for role, count in counts.items())


def _cycles(scenario: Scenario, planned: bool) -> list[str]:
    """Tell of methods that do something else every so many steps, where a run or a plan has fewer."""
    steps, found = scenario.steps, []
    for key, chosen in (("schedule", scenario.schedule), ("optimizer", scenario.optimizer)):
        if steps < chosen.cycle or (planned and steps % chosen.cycle):
            line = f"{key}: {chosen.name} repeats what it does every {chosen.cycle} steps; got {steps}"
            advice = f", so that an average step is not that of a run; write --set steps={chosen.cycle}"
            found.append(line + (advice if planned else ""))
    return found


def _warmup(scenario: Scenario) -> list[str]:
    warmup, steps = scenario.lr_schedule.warmup, scenario.steps
    if warmup <= steps:
        return []
    share = scenario.lr_schedule.at(steps - 1, steps, 1.0)
    return [
        f"lr_schedule.warmup: {warmup} steps of a run of {steps}: the learning rate ends at {share:.3g} of optimizer.lr"
    ]


def _rule(rule: Rule, moving: list[ParamSpec]) -> list[str]:
    """Say where the optimizer's own rule acts on nothing."""
    own = [param for param in moving if rule.rule_for(param.role) is rule]
    if not moving or any(rule.suited(param.shape) is rule for param in own):
        return []
    if own:
        shapes = ", ".join(sorted({" x ".join(map(str, param.shape)) for param in own}))
        return [f"{rule.name}: takes no matrix of these shapes ({shapes}); all go to auxiliary AdamW"]
    line = (
        f"{rule.name}: no parameter has the role matrix ({_roles(moving)}); all {len(moving)} go to auxiliary "
        f"{rule.rule_for(moving[0].role).name}"
    )
    given = [key for key in changed(rule) if key not in _PLAIN]
    if given:
        line += f", which ignores optimizer.{', optimizer.'.join(given)}; mark matrices in workload.roles"
    return [line]


def changed(rule: Rule) -> dict[str, Any]:
    """Return the settings that are not what they would be if nothing was said."""
    fields = type(rule).model_fields
    values = {key: getattr(rule, key) for key, field in fields.items() if not field.is_required()}
    return {key: value for key, value in values.items() if value != fields[key].get_default(call_default_factory=True)}


def _compression(scenario: Scenario, job: Job) -> list[str]:
    lines = []
    for axis in ("shards", "replicas"):
        method = job.compressions.on(axis)
        if method is None:
            continue
        averaged = scenario.schedule.averages(axis, job)
        layout = averaged.layout()
        reduction = averaged.reduction(layout)
        size = layout.mesh.size(axis)
        if size == 1:
            lines.append(f"compression.{axis}: {method.name} compresses nothing, as the mesh has one of {axis}")
        elif not any(reduction.compressed(axis, piece) for piece in layout.moving):
            lines.append(
                f"compression.{axis}: {method.name} takes none of the {len(layout.moving)} gradients, which are "
                "averaged as usual"
            )
    return lines


def _over_replicas(scenario: Scenario, job: Job) -> list[str]:
    """Say where it changes nothing when gradients or matrices travel."""
    mesh, layout, lines = scenario.mesh, job.layout(), []
    if mesh.gradient_sync is not None and not (mesh.replicas > 1 and any(piece.synced for piece in layout.moving)):
        why = "the mesh has one replica" if mesh.replicas == 1 else f"{scenario.optimizer.name} averages no gradients"
        lines.append(f"mesh.gradient_sync: {mesh.gradient_sync} changes nothing, as {why}")
    if mesh.matrix_batches is not None and not (job.mesh.workers > 1 and layout.batched):
        why = "one worker has them all" if job.mesh.workers == 1 else f"{scenario.optimizer.name} works on no matrices"
        lines.append(f"mesh.matrix_batches: {mesh.matrix_batches} changes nothing, as {why}")
    return lines


def _still(task: Task) -> list[str]:
    """Say which parameters do not move."""
    params = [param for unit in task.units for param in unit.params]
    lines = []
    frozen = [param for param in params if not param.trained]
    if frozen:
        numbers, total = (sum(prod(param.shape) for param in some) for some in (frozen, params))
        lines.append(
            f"{len(frozen)} of {len(params)} parameters are frozen ({numbers:,} of {total:,} numbers): they are "
            "sharded and gathered like the others, and have no gradients"
        )
    missed = [param.name for param in params if param.trained and not param.reached]
    if missed:
        more = f" and {len(missed) - 3} more" if len(missed) > 3 else ""
        lines.append(f"no loss reaches {', '.join(missed[:3])}{more}: such parameters keep their values")
    return lines


def _bandwidth(scenario: Scenario) -> list[str]:
    """Say where a bandwidth that was asked for is that of no link."""
    network, usual = scenario.network, type(scenario.network).model_fields["bandwidth"].default
    # single rates leave the other links to it; a matrix or a file may not
    others = [key for key, value in other_rates(network).items() if not isinstance(value, float)]
    if network.bandwidth == usual or not others or followed(network, scenario.workers, [usual]):
        return []
    rate, said = format_rate(network.bandwidth), f"network.{others[0]} says how fast they are"
    return [f"network.bandwidth: {rate} is the rate of no link; {said}, and network.speed makes all of them faster"]


def _computes(scenario: Scenario) -> list[str]:
    """Say in which format the passes compute where parameters travel in one that nothing computes in."""
    wire, dtype = scenario.wire.params, scenario.computes_in
    rates = scenario.compute.rates
    slower = rates["training", dtype] < rates["training", "bfloat16"]
    if wire is not None and scenario.mesh.shape.shards == 1 and scenario.precision.param_dtype is None:
        # no parameters travel
        return [f"wire.params: {wire} says that the passes compute in {dtype}"] if dtype != scenario.dtype else []
    if wire is None or not slower or scenario.precision.param_dtype or known_codec(wire).lossless(scenario.torch_dtype):
        return []
    slow = f"the passes compute in {dtype}, slower than bfloat16 on {scenario.compute.device}"
    return [f"wire.params: {wire} is how parameters travel; {slow} (precision.param_dtype: FSDP's mixed precision)"]


def _contention(scenario: Scenario) -> list[str]:
    lost = scenario.compute.contention
    if not lost or scenario.overlap.policy != "none":
        return []
    return [f"compute.contention: {lost:g} changes nothing, as overlap.policy none has no pass beside a collective"]


def _measured(scenario: Scenario, task: Task) -> Iterator[str]:
    """Say what measured seconds stand for, and what they leave to the device."""
    compute = scenario.compute
    if compute.profile is not None:
        missing = read_profile(compute.profile).missing([unit.name for unit in task.units], scenario.optimizer.name)
        if missing:
            yield f"compute.profile: names no seconds for {', '.join(missing)}: priced as on {compute.device}"
    times = codec_times(compute.codec)
    if times is not None and times.measured:
        names = dict.fromkeys(name for name, _ in times.measured)
        most = min(points[-1][0] for points in times.measured.values())
        yield (
            f"compute.codec: codecs called {', '.join(names)} take as long as they were measured to, whatever "
            f"compute.device says; above {most:.3g} numbers in proportion"
        )


def _rounded_loss(scenario: Scenario, job: Job) -> list[str]:
    """Say where losses have so few digits that curves become stairs."""
    task, computing = job.task, job.precision.compute or scenario.torch_dtype
    if computing.itemsize >= torch.float32.itemsize or job.task.output_dtype is not None:
        return []
    micro = MicroBatch(task.batch(0, 1), Draw(0, 1))
    with torch.no_grad(), task.around(micro.draw):
        params = {name: x.to(computing) for name, x in task.initial().items()}
        loss = task.forward(params, task.buffers(), micro)[0]
    if loss.dtype.itemsize >= torch.float32.itemsize:
        return []
    advice = "write precision.output_dtype: float32"
    if getattr(scenario.workload, "loss", "") is None:
        advice = "the module should compute it in single precision: cross_entropy(logits.float(), targets)"
    short, step = str(loss.dtype).removeprefix("torch."), torch.finfo(loss.dtype).eps
    return [f"the loss arrives in {short}, rounded to steps of up to {100 * step:.1g} % of it; {advice}"]
