"""What a real optimizer does with each setting of a scenario: apply it, leave it to the script, or reject it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings, is_built_in
from simdist._src.clock.timing.overlap import Dataflow, NoOverlap
from simdist._src.extras.real_jobs.optimizer_base import RuleOptimizerBase
from simdist._src.extras.real_jobs.rank_state import Origin
from simdist._src.extras.real_jobs.reduction_takeover import list_fsdp_groups
from simdist._src.models.workload import Workload
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.config_diff import flatten_config, is_within
from simdist._src.worker.codecs import Cast
from simdist._src.worker.codecs.config import get_cached_codec

_BY_SCRIPT = "the script must do this itself"
#: The keys or sections that the optimizer applies, or that are checked against the job.
CARRIED = (
    *("seed", "steps", "dtype", "optimizer", "lr_schedule", "weight_decay_groups", "clip_grad_norm", "clip_grad_scope"),
    *("mesh.replicas", "mesh.one_hop", "compression.replicas", "workload.roles", "workload.split"),
    *(f"wire.{key}" for key in ("params", "grads", "factors", "statistics", "outer")),
    *(f"schedule.{key}" for key in ("name", "every", "warmup", "outer", "outer_decay", "compression")),
    *(f"schedule.{key}" for key in ("fragments", "pattern", "delay", "alpha")),
    "overlap",
)
#: Those that change neither the optimizer's updates nor its bytes between replicas.
WITHOUT_EFFECT = (
    *("name", "label", "network", "compute", "engine", "diagnostics", "checkpoint", "losses"),
    *("accumulate_sync", "activation_checkpointing", "evaluation.every", "evaluation.of", "mesh.gradient_sync"),
    *(f"workload.{key}" for key in ("units", "changing", "joins", "repeat", "metrics")),
    *(f"workload.{key}" for key in ("validation", "validation_fraction", "validation_batches")),
)
#: Those that describe the model, the data and the workers, which the job brings.
REPLACED = (
    *("mesh.shards", "mesh.workers", "mesh.split_at", "mesh.sequence_parallel", "attack", "workload.average_tokens"),
    *(f"workload.{key}" for key in ("name", "model", "config", "pretrained", "revision", "loss", "tokenizer")),
    *(f"workload.{key}" for key in ("dataset", "batch", "collate", "target", "examples", "image_size", "context")),
    *(f"workload.{key}" for key in ("corpus", "format", "parts", "field", "fields")),
    *(f"workload.{key}" for key in ("families", "holdout", "sampling", "separate_documents")),
)
#: Those outside the optimizer's reach, or without effect on its updates. Any other changed setting is rejected.
UNCARRIED = {
    "workload.unreached": "the optimizer updates every parameter that has a gradient",
    "workload.trace_layouts": "the optimizer reads the layouts from the model",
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
    "wire.activations": _BY_SCRIPT,
    "wire.activation_grads": _BY_SCRIPT,
    "schedule.membership": "all replicas must stay throughout the job",
    "schedule.offload": "the outer state stays on the device",
    "evaluation.ema": "use torch.optim.swa_utils",
    "evaluation.swa": "use torch.optim.swa_utils",
}
#: Changed settings that ask a script for nothing.
_NO_OPS = (("precision.output_dtype", "unchanged"), ("precision.loss_scale", None))


def check_supported(scenario: Scenario, model: nn.Module) -> None:
    """Raise InputError if a job would train by another method than ``scenario``, whatever its script does."""
    left_out = _iter_left_out(scenario, scenario.to_dict(), "")
    unsupported = {key: value for key, value in left_out if not is_within(key, UNCARRIED)}
    if scenario.mesh.shards > 1:
        # FSDP2 only casts what it sends. Between replicas, the optimizer applies wire.grads.
        kinds = ("params",) if scenario.mesh.replicas > 1 else ("params", "grads")
        codecs = {kind: scenario.codecs[kind] for kind in kinds}
        unsupported |= {f"wire.{kind}": x for kind, x in codecs.items() if not isinstance(get_cached_codec(x), Cast)}
    if unsupported:
        key, value = next(iter(unsupported.items()))
        raise InputError(
            f"{key}: got {value!r}, which a real job cannot apply; expected the settings {dict.fromkeys(unsupported)} "
            "to train without it"
        )
    if scenario.optimizer.ascent_radius:
        raise InputError(
            f"optimizer: got {scenario.optimizer.name}, which needs a second gradient in each step; expected its base, "
            f"{scenario.optimizer.unwrap().name}, in the settings"
        )
    patterns = getattr(scenario.workload, "split", ()) if scenario.optimizer.unwrap().by_matrix else ()
    for name, _ in model.named_parameters():
        if any(fnmatchcase(name, f"*{pattern}") for pattern in patterns):  # a wrapper prefixes the names
            raise InputError(
                f"workload.split: got the fused weight {name!r}, which the optimizer would update as one matrix; "
                "expected a model with separate weights, or the settings {'workload.split': {}}"
            )


def list_uncarried_settings(scenario: Scenario, optimizer: RuleOptimizerBase, model: nn.Module) -> list[str]:
    """Return ``KEY=VALUE: reason`` for each setting of a simulated run that the real ``optimizer`` does not apply."""
    changed: dict[str, list[str]] = defaultdict(list)
    for key, value in _iter_left_out(scenario, scenario.to_dict(), ""):
        section = next(setting for setting in UNCARRIED if is_within(key, [setting]))
        changed[section] += [f"{name}={x}" for name, x in flatten_config({key: value}).items() if x is not None]
    notes = [f"{', '.join(names) or key}: {UNCARRIED[key]}" for key, names in changed.items()]
    found = [*_compare_with_job(scenario, optimizer), *_compare_with_fsdp(scenario, model)]
    return notes + [f"{key}={value}: {reason}" for key, value, reason in found]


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
        elif value != default and (value or default) and (key, value) not in _NO_OPS:
            yield key, data.get(name, value)


def _compare_with_job(scenario: Scenario, optimizer: RuleOptimizerBase) -> list[tuple[str, Any, str]]:
    """Return (key, value, reason) for each setting of ``scenario`` that the real training job will not reproduce."""
    found: list[tuple[str, Any, str]] = []
    mesh = Origin.from_stacks(optimizer._cache.stacks)
    names = optimizer._builder.names
    if (mesh.replicas > 1) != (scenario.mesh.replicas > 1):
        found.append(("mesh.replicas", scenario.mesh.replicas, f"the model has {mesh.replicas} so far"))
    if dtypes := {str(x.dtype) for x in names if x.requires_grad and x.dtype != scenario.torch_dtype}:
        found.append(("dtype", scenario.dtype, f"the model has weights in {', '.join(sorted(dtypes))}"))
    if scenario.lr_schedule.scaling != "none":
        found.append(
            ("lr_schedule.scaling", scenario.lr_schedule.scaling, "it follows the scenario's batch, not the job's")
        )
    overlap = scenario.overlap
    sends_in_step = scenario.mesh.replicas > 1 and not optimizer._is_local and optimizer._cache.buckets is None
    if sends_in_step and overlap not in (Dataflow(), NoOverlap()):
        cause = "with clipping" if overlap.overlaps_updates else "unless it is dataflow"
        found.append(("overlap.policy", overlap.policy, f"{cause}, replicas send all their messages in step()"))
    if (optimizer._cache.buckets or 1) > 1:
        for key, value in {"in_turn": True, "communicators": optimizer._communicators}.items():
            if getattr(overlap, key, value) != value:
                found.append((f"overlap.{key}", getattr(overlap, key), f"the job has {value}"))
    return found


def _compare_with_fsdp(scenario: Scenario, model: nn.Module) -> Iterator[tuple[str, Any, str]]:
    """Yield (key, value, reason) for the codecs of ``scenario`` that differ from the dtypes that FSDP2 sends."""
    params = [param for group in list_fsdp_groups(model) for param in group.fsdp_params]
    sent = {
        "params": {param.mp_policy.param_dtype for param in params},
        "grads": {_get_reduce_dtype(param.mp_policy, param.sharded_param) for param in params},
    }
    for kind, dtypes in sent.items():
        if (codec := getattr(scenario.wire, kind)) is not None:
            wanted = getattr(get_cached_codec(codec), "dtype", None)
            if any((dtype or scenario.torch_dtype) != wanted for dtype in dtypes):
                yield f"wire.{kind}", codec, "within a replica, FSDP2 sends the dtype of its MixedPrecisionPolicy"


def _get_reduce_dtype(policy: MixedPrecisionPolicy, param: nn.Parameter) -> torch.dtype | None:
    """Return the dtype in which the installed FSDP2 reduces the gradient of ``param``, or None for its own dtype."""
    default = param.grad_dtype if torch.__version__ >= "2.15.0.dev0" else None
    return policy.reduce_dtype or default or policy.param_dtype
