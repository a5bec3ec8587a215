"""The settings that formats 1 to 7 left out, with the values that their runs had.

A key is listed if a release lacked it, or saved it only when it was changed. The values are a record of those releases.
They do not follow a change of the defaults.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any


def _nulls(keys: str) -> dict[str, Any]:
    return dict.fromkeys(keys.split())


_SCENARIO = {
    **_nulls("label clip_grad_norm attack privacy losses"),
    "precision": _nulls("param_dtype reduce_dtype output_dtype"),
    "accumulate": 1,
    "accumulate_sync": "last",
    "clip_grad_scope": "global",
    "activation_checkpointing": "none",
    "weight_decay_groups": {},
}

#: By the key under which a section is stored.
_BY_SECTION: dict[str, dict[str, Any]] = {
    "checkpoint": {**_nulls("save_model"), "at": []},
    "compute": {
        **_nulls("software attention_kernel scale products factorisation launch contention"),
        "loss_chunks": 1,
        "fused_optimizer": False,
        "uses_mfu": False,
        "peaks": {},
        "tf32": False,
        "groups": [],
        "codec": "priced",
    },
    "groups": _nulls("peak_flops peak_memory"),
    "engine": {
        **_nulls("ports transport lockstep streaming driver_builds"),
        "deterministic": False,
        "other_arithmetic": "warn",
    },
    "evaluation": {**_nulls("ema swa"), "of": "mean"},
    "launch": {**_nulls("spawn max_steps tokens_per_step"), "shapes_only": False, "fast_forward": True, "ranks": []},
    "losses": {"step_scale": 1, "token_scale": 1},
    "lr_schedule": {
        **_nulls("decay_fraction reference_batch"),
        "milestones": [],
        "gamma": 0.1,
        "scaling": "none",
        "warmup_from": "zero",
    },
    "mesh": {
        **_nulls("split_at gradient_sync matrix_batches send_padding shard_dim"),
        "sharding": "full",
        "stages": 1,
        "tensor": 1,
        "sequence_parallel": True,
        "experts": 1,
        "one_hop": False,
    },
    "network": _nulls(
        "speed initial_window window wan_window parallel_connections exact_chunks host_bandwidth_per_worker "
        "host_bandwidth_shared"
    ),
    "trace": {**_nulls("unit time_unit bin decimal"), "format": "auto", "from_first_row": False},
    "precision": _nulls("matmul"),
    "wire": _nulls("outer activations activation_grads"),
}

_LOW_RANK = "ada_orth_dion adadion_v1 adadion_v2 adadion_v3 dion orth_dion"
_NEWTON_SCHULZ = "dion2 dion3 ef21_muon muon muon_bp normuon"
#: SAM stored only the settings that its ``base`` was given. These are the defaults that have changed since.
_BY_SAM_BASE: dict[str, dict[str, Any]] = {
    _LOW_RANK: {"left_factor": "householder"},
    _NEWTON_SCHULZ: {"ns_dtype": "same"},
    f"{_NEWTON_SCHULZ} numuon swan": {"form": "owner"},
    f"{_LOW_RANK} {_NEWTON_SCHULZ} grouped_adamw numuon swan": {"auxiliary": {"lr": 0.001}},
}

#: By the key under which a section is stored, and the names that select its class.
_BY_CLASS: dict[str, dict[str, dict[str, Any]]] = {
    "workload": {
        "byte_gpt decoder": {"format": "auto", "parts": "auto", "field": "text"},
        "byte_gpt decoder transformers": _nulls("fields"),
        "byte_gpt decoder digits module": {"repeat": False},
        "byte_gpt decoder digits module transformers": _nulls("partition"),
        "decoder": {**_nulls("head_dim experts active_experts tokenizer"), "qk_norm": False},
        "digits": _nulls("images"),
        "module": {
            **_nulls("collate target examples unreached validation image_size"),
            "split": {},
            "changing": [],
            "joins": False,
        },
        "module transformers": {**_nulls("lora metrics"), "trace_layouts": False},
        "transformers": {"average_tokens": True},
    },
    "schedule": {
        "dadao dfedsam gossip": _nulls("edge_probability"),
        "single_merge": {"edge_probability": 0.2},
        "dadao dfedsam gossip single_merge": _nulls("degree redraw graph_seed edges"),
        "diloco": _nulls("membership"),
        "diloco dipaco muloco sparseloco streaming_diloco": {"offload": False},
        "muloco": {"outer_decay": False},
    },
    "network": {
        "file": _nulls("host_nodes unit time_unit default_bandwidth default_latency propagation_speed"),
        "rail-optimised": _nulls("cards"),
        "sites": _nulls("site_sizes bandwidths uploads latencies server_bandwidths"),
    },
    "base": _BY_SAM_BASE,
    "overlap": {"dataflow": {"in_turn": True, "communicators": 2}},
    "stragglers": {"trace": _nulls("decimal")},
}

#: By the names of optimizers and compressors, which are stored under many keys and within each other.
_BY_METHOD: dict[str, dict[str, Any]] = {
    _LOW_RANK: {
        "left_side": "columns",
        "factor_codec": None,
        "factor_feedback": True,
    },
    "orth_dion": {"form": "paper"},
    _NEWTON_SCHULZ: {"symmetric_kernels": False},
    "onebit_adam": {"bias_correction": True},
    "demo sparseloco": {"pool_blocks": True},
    "powersgd": {"matrices": "shard"},
}

#: Sections in which a key of the tables above cannot be the user's own, as it can in a model's ``config``.
_NESTING = ("optimizer", "schedule", "compression", "network", "compute")

_ANY_SECTION = {
    key: value
    for table in (_BY_SECTION, _BY_METHOD, *_BY_CLASS.values())
    if table is not _BY_SAM_BASE
    for added in table.values()
    for key, value in added.items()
}


def add_missing_keys(settings: dict[str, Any]) -> None:
    """Add the keys that are left out of stored settings, in place. Absent sections stay absent, as in a retiming."""
    if "workload" in settings:
        _fill(settings, _SCENARIO)
    elif "launch" in settings:
        _fill(settings, _nulls("losses"))
    for key, section in settings.items():
        _complete_section(key, section, is_nesting=key in _NESTING)


def _complete_section(key: str, section: Any, *, is_nesting: bool) -> None:
    if key == "groups" and isinstance(section, list):
        for group in section:
            _complete_section(key, group, is_nesting=False)
    if not isinstance(section, dict):
        return
    if key != "groups" or "device" in section:  # a compressor's groups are roles of parameters
        _fill(section, _BY_SECTION.get(key, {}))
    for names, added in _BY_CLASS.get(key, _BY_METHOD).items():
        if _get_class_name(section) in names.split():
            _fill(section, added)
    for inner, value in section.items() if is_nesting else ():
        _complete_section(inner, value, is_nesting=True)


def adopt_added_keys(stored: Any, current: Any) -> Any:
    """Return stored settings with the keys that a section lacks although the same class has them in ``current``.

    This completes what :func:`add_missing_keys` cannot: a user's subclass inherits added keys, which its name does not
    tell. The values are still those of the earlier releases. A class that was stored by its module gets its file.

    >>> adopt_added_keys({"name": "mine.py:Mine"}, {"name": "mine.py:Mine", "form": "momentum", "own": 1})
    {'name': 'mine.py:Mine', 'form': 'paper'}
    """
    if isinstance(stored, list) and isinstance(current, list):
        sections = {_get_class_name(item): item for item in current if isinstance(item, Mapping)}
        return [
            adopt_added_keys(item, sections.get(_get_class_name(item))) if isinstance(item, Mapping) else item
            for item in stored
        ]
    if not (isinstance(stored, Mapping) and isinstance(current, Mapping)):
        return current if _names_same_class(stored, current) else stored
    adopted = {key: adopt_added_keys(value, current.get(key)) for key, value in stored.items()}
    if _get_class_name(adopted) == _get_class_name(current):
        _fill(adopted, {key: _ANY_SECTION[key] for key in current if key in _ANY_SECTION})
    return adopted


def _names_same_class(stored: Any, current: Any) -> bool:
    """Return whether ``current`` is the ``FILE.py:Name`` of a script's class that was stored as ``module:Name``.

    >>> [_names_same_class("lib.mine:A", f"/lib/{file}:A") for file in ("mine.py", "mine/__init__.py", "not_mine.py")]
    [True, True, False]
    """
    if not (isinstance(stored, str) and isinstance(current, str) and ":" in stored):
        return False
    module, _, name = stored.partition(":")
    return current.endswith(tuple(f"/{module.replace('.', '/')}{end}:{name}" for end in (".py", "/__init__.py")))


def _fill(section: dict[str, Any], added: Mapping[str, Any]) -> None:
    for key, value in added.items():
        section.setdefault(key, copy.copy(value))


def _get_class_name(section: Mapping[str, Any]) -> str:
    return str(section.get("name") or section.get("topology") or section.get("policy"))
