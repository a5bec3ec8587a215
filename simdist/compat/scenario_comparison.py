"""Make the configs (scenarios) of old runs comparable with current ones, without importing torch or user code.

A key that an old scenario lacks matches both its current default and the value that reproduces the old behavior. The
results are for comparison only; :mod:`simdist.compat.scenarios` prepares a stored scenario for execution.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from simdist.compat.compute_settings import normalize_software, upgrade_compute
from simdist.compat.exact_chunks import inherit_exact_chunks
from simdist.compat.import_paths import adopt_import_paths
from simdist.compat.scenarios import infer_release, pin_bucket_order, translate_keys, upgrade_stored_scenario

_TEXT = {"format": "auto", "parts": "auto", "field": "text", "repeat": False}
_MUONS = ("muon", "muon_bp", "ef21_muon", "normuon", "dion2", "dion3")
_LEFT_SIDES = {
    "orth_dion": "columns",
    "ada_orth_dion": "columns",
    "dion": "longer",
    "adadion_v1": "shorter",
    "adadion_v2": "longer",
    "adadion_v3": "rows",
}

# Keys added since format 1: at the top level, by section, and by the name or topology that a section selects.
_ADDED: dict[str, Any] = {
    **dict.fromkeys(("label", "clip_grad_norm", "attack")),
    "precision": dict.fromkeys(("param_dtype", "reduce_dtype", "output_dtype")),
    "accumulate": 1,
    "accumulate_sync": "last",
    "activation_checkpointing": "none",
    "weight_decay_groups": {},
}
_ADDED_BY_SECTION: dict[str, dict[str, Any]] = {
    "mesh": dict.fromkeys(("gradient_sync", "matrix_batches")),
    "network": dict.fromkeys(
        ("speed", "initial_window", "window", "host_bandwidth_per_worker", "host_bandwidth_shared")
    ),
    "compute": {
        **dict.fromkeys(("products", "factorisation", "launch", "contention")),
        "peaks": {},
        "tf32": False,
        "codec": "priced",
    },
    "engine": {"ports": None, "other_arithmetic": "warn"},
    "evaluation": {"ema": None, "of": "mean"},
}
_ADDED_BY_CHOICE: dict[str, dict[str, Any]] = {
    "byte_gpt": _TEXT,
    "decoder": _TEXT,
    "digits": {"images": None, "repeat": False},
    "module": {
        **dict.fromkeys(("collate", "target", "examples", "unreached", "validation")),
        "split": {},
        "changing": [],
        "joins": False,
        "repeat": False,
    },
    "onebit_adam": {"bias_correction": False},
    "rail-optimised": {"cards": None},
    "file": dict.fromkeys(
        ("host_nodes", "unit", "time_unit", "default_bandwidth", "default_latency", "propagation_speed")
    ),
    **{name: {"symmetric_kernels": False} for name in _MUONS},
    **{name: {"left_side": side} for name, side in _LEFT_SIDES.items()},
}

#: Keys added since release 2592e72, by section ("" is the top level), with the values that reproduce its runs.
_RECENT: dict[str, dict[str, Any]] = {
    "": {"clip_grad_scope": "global"},
    "lr_schedule": {
        **dict.fromkeys(("decay_fraction", "reference_batch")),
        "milestones": [],
        "gamma": 0.1,
        "scaling": "none",
        "warmup_from": "zero",
    },
    "evaluation": {"swa": None},
    "compute": {"groups": [], "software": None},
    "mesh": {"stages": 1, "split_at": None},
    "wire": dict.fromkeys(("outer", "activations", "activation_grads")),
    "engine": {"deterministic": False, "lockstep": None},
}
#: Such keys that are null, by section and the name or topology that it selects.
_RECENT_BY_CHOICE = {
    ("schedule", "diloco"): "membership",
    **{("workload", name): "partition" for name in ("byte_gpt", "decoder", "digits")},
    ("workload", "module"): "partition image_size lora metrics",
    ("workload", "transformers"): "partition lora metrics",
    ("network", "sites"): "site_sizes bandwidths uploads latencies server_bandwidths",
}

#: choice or section -> key -> (default of format 1, current default)
_CHANGED_DEFAULTS: dict[str, dict[str, tuple[Any, Any]]] = {
    "wire": dict.fromkeys(("params", "grads", "factors", "statistics"), ("fp32", None)),
    "digits": {"validation_batches": (16, 44)},
    "rail-optimised": {"server_bandwidth": ("3600Gbit/s", "2966400Mbit/s"), "server_latency": ("1us", "300ns")},
    "normuon": {
        "scale": ("spectral", "spectral_clipped"),
        "convention": ("sum", "ema"),
        "nesterov": (False, True),
        "coefficients": ("polar_express", "jordan"),
    },
    "onebit_adam": {
        "betas": ([0.9, 0.95], [0.9, 0.999]),
        "codec": ("sign", "sign(norm=l2)"),
    },
}


def upgrade_scenario(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored scenario with deprecated keys translated and newer keys at their defaults."""
    if infer_release(saved) is None:
        # Unlike a hand-written scenario, a stored one lists every key of its release.
        return add_recent_keys(saved) if _ADDED.keys() <= saved.keys() else dict(saved)
    upgraded = copy.deepcopy(translate_keys(saved))
    _fill(upgraded, _ADDED)
    _fill_sections(upgraded)
    return add_recent_keys(upgraded)


def add_recent_keys(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a stored scenario that has the keys added since release 2592e72."""
    upgraded = copy.deepcopy(dict(saved))
    for name, added in _RECENT.items():
        section = upgraded.get(name) if name else upgraded
        if isinstance(section, dict):
            _fill(section, added)
    if isinstance(compute := upgraded.get("compute"), dict):
        compute = upgrade_compute(compute) or compute
        upgraded["compute"] = compute | normalize_software(compute)
    for (name, choice), keys in _RECENT_BY_CHOICE.items():
        if isinstance(section := upgraded.get(name), dict) and _get_choice(section) == choice:
            _fill(section, dict.fromkeys(keys.split()))
    for path in (("compression", "replicas"), ("schedule", "compression")):
        method = _lookup(upgraded, path)
        if isinstance(method, dict) and _get_choice(method) in ("demo", "sparseloco"):
            # Old runs continue with the corrected density, which numerics revision 4 reports.
            method.setdefault("pool_blocks", True)
    return upgraded


def predates_software(saved: Any) -> bool:
    """Return whether a stored scenario is from a release that timed every pass by ``compute.mfu``."""
    return _lookup(saved, ("compute", "mfu")) is not ... and _lookup(saved, ("compute", "software")) is ...


def align_scenario(saved: Mapping[str, Any], *others: Mapping[str, Any], defaults: bool = False) -> dict[str, Any]:
    """Upgrade a stored config for comparison, replacing legacy values with equivalent ones found in ``others``.

    Args:
        defaults: also match a former default with the current one, since both result from the same command.
    """
    aligned = upgrade_scenario(adopt_import_paths(saved, *others))
    _adopt(aligned, saved, others, defaults=defaults)
    return adopt_software(aligned, others[0]) if others else aligned


def adopt_software(upgraded: dict[str, Any], current: Mapping[str, Any]) -> dict[str, Any]:
    """Give ``upgraded`` the ``compute.software`` and ``fit`` of ``current`` if that changes no time, and return it."""
    own = upgraded.get("compute")
    other = current.get("compute")
    if isinstance(own, dict) and isinstance(other, Mapping) and normalize_software(own) == normalize_software(other):
        own.update({key: other[key] for key in ("software", "fit") if key in other})
    return upgraded


def align_conditions(conditions: Mapping[str, Any], saved: Mapping[str, Any], run: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade the network settings (``conditions``) under which a run was re-simulated, for comparison with the run.

    Args:
        saved, run: the run's scenario as stored, and after :func:`align_scenario`.
    """
    aligned = inherit_exact_chunks(pin_bucket_order(upgrade_scenario({**saved, **conditions})), run)
    _adopt(aligned, saved, [run], defaults=False)
    return {key: aligned[key] for key in conditions}


def _adopt(
    data: dict[str, Any], saved: Mapping[str, Any], others: Sequence[Mapping[str, Any]], *, defaults: bool
) -> None:
    if infer_release(saved) is None:
        return
    for path, values in _iter_equivalents(saved, defaults=defaults):
        section = _lookup(data, path[:-1])
        matches = [value for other in others if (value := _lookup(other, path)) in values]
        if matches and _lookup(data, path) in values and section[path[-1]] not in matches:
            section[path[-1]] = matches[0]


def _iter_equivalents(saved: Mapping[str, Any], *, defaults: bool) -> Iterator[tuple[tuple[str, ...], Sequence[Any]]]:
    """Yield key paths of an old config, each with the values that count as equal to the one stored there."""
    upgraded = upgrade_scenario(saved)
    yield from _iter_differences(upgraded, upgrade_stored_scenario(saved))
    if "window" not in saved["network"]:
        yield ("network", "window"), (None, "1TB")  # the unlimited window, as a resolved scenario spells it
    for name, section in upgraded.items():
        if isinstance(section, Mapping) and (defaults or (name == "wire" and saved.get("dtype") == "float32")):
            for key, pair in _CHANGED_DEFAULTS.get(_get_choice(section) or name, {}).items():
                if section.get(key) == pair[0]:
                    yield (name, key), pair


def _iter_differences(first: Any, second: Any, *path: str) -> Iterator[tuple[tuple[str, ...], Sequence[Any]]]:
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        for key in first.keys() & second.keys():
            yield from _iter_differences(first[key], second[key], *path, key)
    elif first != second:
        yield path, (first, second)


def _lookup(data: Any, path: Sequence[str]) -> Any:
    """Return a nested value, or ``...`` if it is missing, since None is a value."""
    for key in path:
        data = data.get(key, ...) if isinstance(data, Mapping) else ...
    return data


def _fill_sections(data: dict[str, Any]) -> None:
    for name, section in data.items():
        if isinstance(section, dict):
            _fill_sections(section)
            _fill(section, _ADDED_BY_SECTION.get(name, {}) | _ADDED_BY_CHOICE.get(_get_choice(section), {}))


def _fill(section: dict[str, Any], added: Mapping[str, Any]) -> None:
    for key, value in added.items():
        section.setdefault(key, copy.deepcopy(value))


def _get_choice(section: Mapping[str, Any]) -> str:
    return str(section.get("name") or section.get("topology") or "")
