"""The table of settings that do not combine, from which docs/combinations.md and the rejection tests are generated.

A *feature* is something that a scenario asks for. A schedule provides features through its class flags, and gives its
own reasons against others in ``Schedule.conflicts``. ``scenario`` is a
:class:`simdist._src.runs.scenario.scenario.Scenario`, whose module imports this one.

Flags, and pairs of features that exclude each other, are checked at validation. Conflicts and whatever depends on the
model are checked in ``build_job``, for runs and plans alike, so that a base scenario can leave its mesh to a sweep.
Components check their own ranges and the model's shapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.settings import Settings
from simdist._src.training.optimizers import Rule
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.replica import TRAINING_FEATURES
from simdist._src.training.schedules import Job, Schedule, schedules
from simdist._src.training.schedules.schedule import Conflicts
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.codecs.config import get_cached_codec

Remedy: TypeAlias = str | Callable[[Schedule], str]


class Feature(NamedTuple):
    """Something that a scenario asks for, by default by changing one of the dotted ``keys``.

    Attributes:
        kind: describes the values that ask for it, unless all but the default do.
        when: selects those values, given one of them and the scenario.
        remedy: the value to advise, in YAML, if it is not the default.
        in_job: a further condition on the scenario and its job, which is only known once the model is loaded. A
            string replaces ``kind`` in the message.
    """

    keys: tuple[str, ...]
    kind: str = ""
    when: Callable[[Any, Any], object] | None = None
    remedy: Remedy = ""
    in_job: Callable[[Any, Job], object] | None = None


class Requirement(NamedTuple):
    """Features that need a class flag of the schedule to have a value.

    Attributes:
        otherwise: what a schedule with the other value does, for the message.
    """

    features: tuple[str, ...]
    flag: str
    value: bool
    otherwise: str


def _optimizer(kind: str, when: Callable[[Rule], object], keys: tuple[str, ...] = ("optimizer",)) -> Feature:
    remedy: Remedy = _suggest_optimizer if keys == ("optimizer",) else "{name: sgd, lr: 1}"
    return Feature(keys, kind=kind, when=lambda rule, _: hasattr(rule, "unwrap") and when(rule), remedy=remedy)


def _suggest_optimizer(schedule: Schedule) -> str:
    needs_sgd = schedule.list_conflicts().keys() & {"not_sgd", "stateful"}
    return "{name: sgd, lr: 0.01}" if needs_sgd else "{name: adamw, lr: 0.001}"


def _keeps_weights(rule: Rule) -> bool:
    return rule.keeps_origin or any(rule.rule_for(role).has_modes for role in ("matrix", "head", "vector"))


def _is_plain_sgd(rule: Rule) -> bool:
    return isinstance(rule, SGD) and not rule.momentum


def _describe_buffers(scenario: Any, job: Job) -> str:
    return f"whose buffer {min(buffers)!r} changes during training" if (buffers := job.task.buffers()) else ""


def _updates_slices(rule: Rule) -> bool:
    return rule.elementwise or rule.tensor_form is not None


def _has_unsliced_outer(scenario: Any, job: Job) -> bool:
    return _updates_slices(job.rule) and not _updates_slices(scenario.schedule.averages("replicas", job).rule)


_OUTER = ("schedule.outer", "schedule.diloco.outer", "schedule.server")
_COMPRESSION = ("compression.replicas", "compression.shards")
_MODES = "with separate evaluation parameters"
FEATURES = {
    **{
        key: Feature((key,))
        for key in ("accumulate", "accumulate_sync", "activation_checkpointing", "attack", "privacy")
    },
    **{key: Feature((key,)) for key in ("clip_grad_norm", "clip_grad_scope", "lr_schedule", *_COMPRESSION)},
    **{key: Feature((key,)) for key in ("evaluation.ema", "evaluation.swa", "evaluation.of", "compute.profile")},
    **{key: Feature((key,)) for key in ("wire.outer", "schedule.membership")},
    **{key: Feature((f"mesh.{key}",)) for key in ("shards", "stages", "gradient_sync", "matrix_batches")},
    "ema": Feature(("evaluation.ema", "evaluation.swa")),
    # The model applies the output dtype itself, under any schedule.
    "precision": Feature(("precision.param_dtype", "precision.reduce_dtype", "precision.loss_scale")),
    "one_replica": Feature(("mesh.replicas",), kind="1", when=lambda size, _: size == 1, remedy="2"),
    "one_stage": Feature(("mesh.stages",), kind="1", when=lambda size, _: size == 1, remedy="2"),
    "kept_params": Feature(("mesh.sharding",)),
    "sharded_gradients": Feature(
        ("mesh.sharding",),
        kind="gradients",
        when=lambda kind, scenario: kind == "gradients" and scenario.effective_accumulate_sync != "last",
        remedy="optimizer",
    ),
    "resharding": Feature(("mesh.reshard_after_forward",), kind="true or a number", when=lambda reshards, _: reshards),
    "secondary_shards": Feature(
        ("mesh.reshard_after_forward",),
        kind="a number",
        when=lambda _, scenario: scenario.mesh.shape.secondary_shards > 1,
    ),
    "variable_params": Feature(
        ("wire.params", "wire.vectors"),
        kind="of variable length",
        when=lambda codec, _: isinstance(get_cached_codec(codec), VariableLengthCodec),
    ),
    "by_unit": Feature(("mesh.gradient_sync",), kind="by_unit", when=lambda sync, _: sync == "by_unit"),
    "lockstep": Feature(("engine.lockstep",), kind="true", when=lambda lockstep, _: lockstep),
    "stacked": Feature(
        ("engine.name", "engine.block"), kind="stacked", when=lambda name, _: name == "stacked", remedy="inline"
    ),
    "overlap": Feature(
        ("overlap.policy",),
        when=lambda _, scenario: scenario.overlap.problem(scenario.mesh.shards, False),
        remedy="none",
    ),
    "omniscient": Feature(
        ("attack",),
        kind="reading the honest gradients",
        when=lambda attack, scenario: attack.omniscient and scenario.mesh.replicas > 1,
        remedy="sign_flip",
    ),
    "whole": Feature(_COMPRESSION, kind="comparing whole gradients", when=lambda method, _: method.whole),
    "group_mean": Feature(
        ("compression.replicas",), kind="tracking a fixed group's mean", when=lambda method, _: method.tracks_group_mean
    ),
    # A schedule can run gradient rules, and so list the former in ``trains``, but already have one of its own.
    **dict.fromkeys(
        ("gradient_rule", "sam"), _optimizer("taking a second gradient", when=lambda rule: rule.ascent_radius)
    ),
    "closure": _optimizer("needing the loss", when=lambda rule: rule.unwrap().needs_closure),
    "outer_closure": _optimizer("needing the loss", when=lambda rule: rule.needs_closure, keys=_OUTER),
    "modes": _optimizer(_MODES, when=lambda rule: rule.has_modes),
    "outer_modes": _optimizer(_MODES, when=lambda rule: rule.has_modes, keys=_OUTER),
    "kept_weights": _optimizer("keeping a second set of weights", when=lambda rule: _keeps_weights(rule.unwrap())),
    "not_sgd": _optimizer("other than sgd", when=lambda rule: not isinstance(rule.unwrap(), SGD)),
    "stateful": _optimizer("with momentum, or not sgd", when=lambda rule: not _is_plain_sgd(rule.unwrap())),
    "stateful_server": _optimizer(
        "with momentum, or not sgd", when=lambda rule: not _is_plain_sgd(rule), keys=("schedule.server",)
    ),
    "no_betas": _optimizer("without betas", when=lambda rule: getattr(rule.unwrap(), "betas", None) is None),
    "matrix_optimizer": _optimizer("not elementwise", when=lambda rule: not rule.unwrap().elementwise),
    "unsliced_optimizer": _optimizer(
        "without a tensor-parallel form", when=lambda rule: not _updates_slices(rule.unwrap())
    ),
    "tensor": Feature(("mesh.tensor",), in_job=lambda _, job: job.task.tensor_split),
    "experts": Feature(("mesh.experts",), in_job=lambda _, job: job.task.expert_split),
    "sliced_outer": Feature(
        ("mesh.tensor",), kind="with an outer optimizer that needs whole matrices", in_job=_has_unsliced_outer
    ),
    "checkpoint.every": Feature(("checkpoint.every",), in_job=lambda *_: True),
    "buffers": Feature(("workload",), kind="with changing buffers, as in batch norm", in_job=_describe_buffers),
    "early_clipping": Feature(
        ("clip_grad_scope",),
        in_job=lambda scenario, job: scenario.schedule.averages("shards", job).clips_before_averaging,
    ),
}
REQUIREMENTS = (
    Requirement(
        features=_COMPRESSION,
        flag="compresses",
        value=True,
        otherwise="does not average gradients over that axis (a codec under wire may apply)",
    ),
    Requirement(features=("evaluation.of",), flag="differs", value=True, otherwise="trains one shared model"),
    Requirement(
        features=("modes",),
        flag="differs",
        value=False,
        otherwise="synchronizes parameters, but not the state from which those for evaluation follow",
    ),
    Requirement(features=("wire.outer",), flag="sends_changes", value=True, otherwise="sends no parameter changes"),
    Requirement(
        features=("stages", "tensor", "experts"),
        flag="supports_stages",
        value=True,
        otherwise="needs the whole model on each replica",
    ),
    Requirement(
        features=("lockstep",), flag="uniform", value=True, otherwise="makes different requests on different workers"
    ),
    Requirement(
        features=("stacked", "overlap", "compute.profile"),
        flag="timeless",
        value=True,
        otherwise="depends on the order in which messages arrive",
    ),
    Requirement(
        features=("checkpoint.every",),
        flag="resumable",
        value=True,
        otherwise="cannot be checkpointed, because it sets resumable to False",
    ),
)
#: Features that no schedule supports together, and why. The advice is to give up the first.
EXCLUSIONS: dict[tuple[str, ...], str] = {
    ("evaluation.ema", "evaluation.swa"): "only one model is evaluated and saved",
    ("accumulate_sync", "stages"): "stages reduce their gradients after the last micro-batch",
    ("accumulate_sync", "privacy"): "gradients would be sent before the step's noise is added",
    ("sharded_gradients", "stages"): "stages reduce their gradients after the last micro-batch",
    ("sharded_gradients", "privacy"): "gradients would be sent before the step's noise is added",
    ("resharding", "kept_params"): "workers keep the whole parameters",
    ("secondary_shards", "stages"): "stages interleave their passes, and by default gather only once per step",
    ("secondary_shards", "tensor"): "FSDP2 cannot reshard DTensor parameters to fewer workers",
    ("secondary_shards", "experts"): "FSDP2 cannot reshard DTensor parameters to fewer workers",
    ("secondary_shards", "variable_params"): "only payloads of a fixed size are kept for the backward pass",
    ("stages", "privacy"): "no worker has an example's whole gradient to clip, as it does with mesh.shards",
    ("tensor", "privacy"): "no worker has an example's whole gradient to clip, as it does with mesh.shards",
    ("experts", "privacy"): "no worker has an example's whole gradient to clip, as it does with mesh.shards",
    ("privacy", "buffers"): "neither clipping nor noise covers buffers, which GroupNorm and LayerNorm do without",
    ("closure", "stages"): "only the last stage has the loss",
    ("closure", "privacy"): "neither clipping nor noise covers the loss and its Hessian",
    ("outer_closure",): "an outer optimizer receives only parameter changes",
    ("lockstep", "stages"): "stages make different requests",
    ("by_unit", "whole"): "the aggregator needs the gradients of all units at once",
    ("by_unit", "early_clipping"): "a replica's whole gradient must be clipped before any of it is averaged",
    ("tensor", "unsliced_optimizer"): "only elementwise optimizers, Muon, NorMuon, Dion and Orth-Dion update slices",
    ("sliced_outer",): "the update of schedule.outer needs whole matrices, and a worker has only slices",
}
_COMMON_SCHEDULES = ("every_step", "diloco")
#: Settings that must be null once a key changes.
_DEPENDENTS = {
    "mesh.workers": ("mesh.replicas", "mesh.shards", "mesh.stages", "mesh.tensor"),
    "mesh.split_at": ("mesh.stages",),
    "engine.chunk": ("engine.name", "engine.block"),
}


def list_unsupported(schedule: Schedule, declared: bool = True) -> Conflicts:
    """Return the features that a schedule rejects, with reasons. Without ``declared``, only those that its flags do."""
    reasons = {name: f"does not list {name!r} in `trains`" for name in sorted(TRAINING_FEATURES)}
    if schedule.differs or schedule.server_replicas:
        reasons["gradient_sync"] = "does not all-reduce gradients over replicas in the backward pass"
    for requirement in REQUIREMENTS:
        if bool(getattr(schedule, requirement.flag)) != requirement.value:
            reasons |= dict.fromkeys(requirement.features, requirement.otherwise)
    own = schedule.list_conflicts()
    for name in own.keys() - FEATURES.keys():
        raise InputError(f"conflicts: got {name!r}; expected one of {', '.join(FEATURES)}.{suggest(name, FEATURES)}")
    reasons = {name: reason for name, reason in reasons.items() if name not in schedule.trains}
    return {**reasons, **{name: reason for name, reason in own.items() if declared or name in reasons}}


def check_combinations(scenario: Any, job: Job | None = None) -> None:
    """Raise InputError with a line for each setting that does not combine with the others, and what to set instead.

    Without a ``job``, a schedule's ``conflicts`` are left out unless its flags imply them: a scenario may be the base
    of overrides that supply, say, the mesh.
    """
    lines: dict[str, str] = {}
    for name, reason in list_unsupported(scenario.schedule, declared=job is not None).items():
        reason, advice = (reason, "") if isinstance(reason, str) else reason
        for key, got, remedy in _find_uses(name, scenario, job):
            options = [_add_dependents(advice or remedy, scenario), _suggest_schedule(key, scenario, job)]
            expected = ", or ".join(filter(None, options)) or "another schedule"
            lines[key] = f"{got} with schedule {scenario.schedule.name!r}, which {reason}; expected {expected}"
    for (name, *others), reason in EXCLUSIONS.items():
        for key, got, remedy in _find_uses(name, scenario, job):
            partners = [f" with {k} {value}" for other in others for k, value, _ in _find_uses(other, scenario, job)]
            if partners or not others:
                lines[key] = f"{got}{''.join(partners)}, but {reason}; expected {_add_dependents(remedy, scenario)}"
    if lines:
        raise InputError("\n".join(f"{key}: got {line}" for key, line in lines.items()))


def _find_uses(name: str, scenario: Any, job: Job | None) -> Iterator[tuple[str, str, str]]:
    """Yield each key that asks for a feature, its value for a message, and the ``KEY=VALUE`` that gives it up."""
    feature = FEATURES[name]
    for key in feature.keys:
        value, default = read_setting(scenario, key)
        if value is None or not (feature.when(value, scenario) if feature.when else value != default):
            continue
        if not (found := feature.in_job is None or (job and feature.in_job(scenario, job))):
            continue
        got = "true" if value is True else repr(value)
        if isinstance(value, Settings):
            got = repr(value.name) if hasattr(value, "name") else str(value.model_dump(exclude_defaults=True))[:80]
            got += f" ({found if isinstance(found, str) else feature.kind})" if feature.kind else ""
        remedy = feature.remedy(scenario.schedule) if callable(feature.remedy) else feature.remedy
        remedy = remedy or ("null" if default is None else "{}" if isinstance(default, Settings) else default)
        # If the model itself conflicts, suggest no setting.
        yield key, got, "" if value is scenario.workload else f"{key}={remedy}"


def read_setting(section: Any, key: str) -> tuple[Any, Any]:
    """Return the value and the default of a dotted key, or Nones if there is no such setting."""
    name, _, rest = key.partition(".")
    if (field := getattr(type(section), "model_fields", {}).get(name)) is None:
        return None, None
    value = getattr(section, name)
    return read_setting(value, rest) if rest else (value, field.get_default(call_default_factory=True))


def _add_dependents(remedy: str, scenario: Any) -> str:
    keys = [key for key, sources in _DEPENDENTS.items() if remedy.startswith(sources)]
    return " and ".join([remedy, *(f"{key}=null" for key in keys if read_setting(scenario, key)[0] is not None)])


def _suggest_schedule(key: str, scenario: Any, job: Job | None) -> str:
    """Return ``schedule=NAME`` for a common schedule that supports all of the scenario's features, if there is one."""
    if key.startswith("schedule."):
        return ""
    for common in _COMMON_SCHEDULES:
        schedule = schedules.get(common)(name=common)
        other = scenario.model_copy(update={"schedule": schedule})
        if not any(any(_find_uses(name, other, job)) for name in list_unsupported(schedule)):
            return f"schedule={schedule.name}"
    return ""
