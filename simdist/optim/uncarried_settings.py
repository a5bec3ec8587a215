"""Lists the settings that are ignored when a real optimizer is built from a simulation's config, to warn the user."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

from simdist.optim.optimizer_base import RuleOptimizerBase
from simdist.optim.rank_state import Origin
from simdist.scenario import Scenario
from simdist.settings import Settings, is_built_in
from simdist.storage.config_diff import flatten_config
from simdist.workloads.workload import Workload

_BY_FSDP = "FSDP2 sends these itself, in the dtypes of its MixedPrecisionPolicy"
_BY_SCRIPT = "the script must do this itself"
_IGNORED = "the optimizer does not apply it"
_SIMULATED = "it exists only in simulation"
#: The keys or sections that the optimizer applies, or that ``_compare_with_job`` checks.
CARRIED = (
    *("seed", "steps", "dtype", "optimizer", "lr_schedule", "weight_decay_groups", "clip_grad_norm", "clip_grad_scope"),
    *("mesh.replicas", "mesh.one_hop", "compression.replicas", "workload.roles"),
    *(f"wire.{key}" for key in ("grads", "factors", "statistics", "outer")),
    *(f"schedule.{key}" for key in ("name", "every", "warmup", "outer", "outer_decay", "compression")),
    "overlap",
)
#: Those that change neither the optimizer's updates nor its bytes between replicas.
WITHOUT_EFFECT = (
    *("name", "label", "network", "compute", "engine", "diagnostics", "checkpoint", "losses"),
    *("accumulate_sync", "activation_checkpointing", "evaluation.every", "evaluation.of", "mesh.gradient_sync"),
    *(f"workload.{key}" for key in ("units", "changing", "joins", "repeat", "metrics")),
    *(f"workload.{key}" for key in ("validation", "validation_fraction", "validation_batches")),
)
#: Those that describe the model and the data, which the script brings.
REPLACED = (
    *("mesh.shards", "mesh.workers"),
    *(f"workload.{key}" for key in ("name", "model", "config", "pretrained", "revision", "loss", "tokenizer")),
    *(f"workload.{key}" for key in ("dataset", "batch", "collate", "target", "examples", "image_size", "context")),
    *(f"workload.{key}" for key in ("corpus", "format", "parts", "field", "fields")),
)
#: Every other setting is reported if it differs from its default. These keys or sections have a reason of their own.
UNCARRIED = {
    "workload.split": "the optimizer updates a fused weight as one matrix, so give the model separate weights",
    "workload.unreached": "the optimizer updates every parameter that has a gradient",
    "workload.lora": _BY_SCRIPT,
    "workload.partition": _BY_SCRIPT,
    "accumulate": _BY_SCRIPT,
    "precision": "use torch.autocast or FSDP2's MixedPrecisionPolicy",
    "mesh.stages": _BY_SCRIPT,
    "mesh.tensor": "only rows may be sharded",
    "mesh.experts": _BY_SCRIPT,
    "mesh.sharding": "the optimizer follows the model's sharding",
    "mesh.reshard_after_forward": "pass it to fully_shard",
    "mesh.shard_dim": "only rows may be sharded",
    "mesh.matrix_batches": "matrices of equal shape are updated together",
    "mesh.send_padding": "the optimizer sends no padding",
    "wire.params": _BY_FSDP,
    "wire.vectors": "vectors are sent like other gradients",
    "wire.activations": _BY_SCRIPT,
    "wire.activation_grads": _BY_SCRIPT,
    "compression.shards": _BY_FSDP,
    "schedule.membership": "all replicas must stay throughout the job",
    "schedule.offload": "the outer state stays on the device",
    "evaluation.ema": "use torch.optim.swa_utils",
    "evaluation.swa": "use torch.optim.swa_utils",
    "attack": _SIMULATED,
}


def list_uncarried_settings(scenario: Scenario, optimizer: RuleOptimizerBase) -> list[str]:
    """Return ``KEY=VALUE: reason`` for each setting of a simulated run that the real ``optimizer`` does not apply."""
    changed: dict[str, list[str]] = defaultdict(list)
    for key, value in _iter_left_out(scenario, scenario.to_dict(), ""):
        section = next((one for one in UNCARRIED if f"{key}.".startswith(f"{one}.")), key)
        changed[section] += [f"{name}={x}" for name, x in flatten_config({key: value}).items() if x is not None]
    notes = [f"{', '.join(own) or key}: {UNCARRIED.get(key, _IGNORED)}" for key, own in changed.items()]
    return notes + [f"{key}={value}: {reason}" for key, value, reason in _compare_with_job(scenario, optimizer)]


def _iter_left_out(section: Settings, data: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value in ``data`` of each setting of ``section`` that is changed but not applied."""
    # A workload that adapts no module defines its own model and data, and a user's schedule applies its own settings.
    is_own = not is_built_in(section) or (isinstance(section, Workload) and not hasattr(section, "roles"))
    for name, field in type(section).model_fields.items():
        key = prefix + name
        value = getattr(section, name)
        if key in (*CARRIED, *WITHOUT_EFFECT, *REPLACED) or (prefix and is_own and key not in UNCARRIED):
            continue
        default = field.get_default(call_default_factory=True)
        if isinstance(value, Settings) and default is not None:
            yield from _iter_left_out(value, data.get(name, {}), f"{key}.")
        elif value != default and (value or default):
            yield key, data.get(name, value)


def _compare_with_job(scenario: Scenario, optimizer: RuleOptimizerBase) -> list[tuple[str, Any, str]]:
    """Return (key, value, reason) for each setting of ``scenario`` that the real training job will not reproduce."""
    found: list[tuple[str, Any, str]] = []
    mesh = Origin.from_stacks(optimizer._cache.stacks)
    names = optimizer._builder.names
    if scenario.optimizer.ascent_radius:
        found.append(("optimizer.name", scenario.optimizer.name, f"only its base, {optimizer.rule.name}, steps"))
    if mesh.replicas != scenario.mesh.replicas:
        found.append(("mesh.replicas", scenario.mesh.replicas, f"the model has {mesh.replicas} so far"))
    if dtypes := {str(x.dtype) for x in names if x.requires_grad and x.dtype != scenario.torch_dtype}:
        found.append(("dtype", scenario.dtype, f"the model has weights in {', '.join(sorted(dtypes))}"))
    if scenario.wire.grads is not None and mesh.shards > 1:
        found.append(("wire.grads", scenario.wire.grads, f"within a replica, {_BY_FSDP}"))
    if scenario.lr_schedule.scaling != "none":
        found.append(
            ("lr_schedule.scaling", scenario.lr_schedule.scaling, "it follows the scenario's batch, not the job's")
        )
    overlap = scenario.overlap
    sends_in_step = scenario.mesh.replicas > 1 and not optimizer._is_local and optimizer._cache.buckets is None
    if sends_in_step and overlap != Scenario.model_fields["overlap"].get_default(call_default_factory=True):
        cause = "with clipping" if overlap.overlaps_updates else "unless it is dataflow"
        found.append(("overlap.policy", overlap.policy, f"{cause}, replicas send all their messages in step()"))
    if (optimizer._cache.buckets or 1) > 1:
        for key, value in {"in_turn": True, "communicators": optimizer._communicators}.items():
            if getattr(overlap, key, value) != value:
                found.append((f"overlap.{key}", getattr(overlap, key), f"the job has {value}"))
    for pattern, decay in scenario.weight_decay_groups.items():
        if not any(fnmatchcase(name, pattern) for name in names.values()):
            found.append((f"weight_decay_groups[{pattern!r}]", decay, "it matches none of the model's parameters"))
    return found
