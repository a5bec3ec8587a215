"""Translation of run configs (scenarios) saved by earlier releases, as plain data and without importing user code.

A saved scenario lists every key of its release, so changed defaults do not affect it. Keys added since then do: where
their default would change the run, they are set to the value that gives the release's behavior.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.compat.keys import NETWORK_KEYS, rename_keys, translate_collectives
from simdist.settings.registry import format_call, parse_call

#: keys that b096ffa always saved and that hand-written scenarios do not list together
_SAVED_KEYS = {
    "network": {"header_bytes", "frame_bytes", "ecmp_seed"},
    "mesh": {"workers", "reshard_after_forward"},
    "wire": {"statistics", "vectors"},
    "checkpoint": {"every_seconds", "keep"},
}
_SAVED_ENGINE_KEYS = {"actors", "workers_per_actor", "block", "threads", "chunk"}
_ADAPTIVE_RANK_OPTIMIZERS = ("ada_orth_dion", "adadion_v1", "adadion_v2", "adadion_v3")
_DION_VARIANTS = ("dion", "adadion_v1", "adadion_v2", "adadion_v3")
_FACTOR_OPTIMIZERS = (*_DION_VARIANTS, "orth_dion", "ada_orth_dion", "ef21_muon")
_COLLECTIVE_ARGUMENTS = {"double_binary_tree": {"slots": "1"}, "gloo": {"apart": "0s"}}
_VALIDATION_BATCH = 8
_UNLIMITED_WINDOW = 10**12


def infer_release(data: Mapping[str, Any]) -> str | None:
    """Return "b096ffa" if that release (the first) saved this config, or None if it is newer or hand-written."""
    saved = all(isinstance(data.get(name), Mapping) and keys <= data[name].keys() for name, keys in _SAVED_KEYS.items())
    return "b096ffa" if saved and "attack" not in data and "matrix_batches" not in data["mesh"] else None


def translate_keys(data: Mapping[str, Any], warn: bool = False) -> dict[str, Any]:
    """Return a scenario with deprecated spellings replaced and nothing else changed."""
    if not isinstance(data.get("network"), Mapping):
        return dict(data)
    network = rename_keys(data["network"], NETWORK_KEYS, warn)
    if isinstance(network.get("collectives"), str):
        network["collectives"] = translate_collectives(network["collectives"], warn=warn)
    return {**data, "network": network}


def upgrade_stored_scenario(data: Mapping[str, Any], warn: bool = False) -> dict[str, Any]:
    """Return a saved scenario in current keys, with the meaning that it had in its release. Idempotent."""
    return pin_bucket_order(translate_keys(pin_release_behavior(data), warn))


def find_bucket_order(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides that keep the times of stored settings.

    Release 0.5 let no bucket wait for another, and up to release 0.7, each bucket had its own communicators.
    """
    overlap = stored.get("overlap")
    if not isinstance(overlap, Mapping) or overlap.get("policy") != "dataflow":
        return {}
    former = {"in_turn": False, "communicators": None}
    return {f"overlap.{key}": value for key, value in former.items() if key not in overlap}


def pin_bucket_order(stored: dict[str, Any]) -> dict[str, Any]:
    """Return stored settings with the overrides of :func:`find_bucket_order`."""
    pinned = {key.removeprefix("overlap."): value for key, value in find_bucket_order(stored).items()}
    return {**stored, "overlap": {**stored["overlap"], **pinned}} if pinned else stored


def pin_release_behavior(data: Any) -> Any:
    """If a release saved this config, set the keys added since then to reproduce that release's behavior."""
    data = _pin_lockstep(data)
    if not isinstance(data, Mapping) or infer_release(data) is None:
        return data
    sections = {name: _pin_section(name, value) for name, value in data.items() if isinstance(value, Mapping)}
    compute, mesh = sections.get("compute", {}), sections["mesh"]
    compression = sections.get("compression", {})
    optimizer = sections.get("optimizer", {})
    if sections.get("overlap", {}).get("policy", "none") != "none":
        compute.setdefault("contention", 0.0)
    encodes = any(codec not in (None, "fp32") for codec in sections["wire"].values())
    if encodes or any(compression.values()) or optimizer.get("codec"):
        compute.setdefault("codec", "free")
    every_step = sections.get("schedule", {}).get("name") == "every_step"
    if every_step and mesh.get("replicas", 1) != 1 and optimizer.get("name") in _FACTOR_OPTIMIZERS:
        mesh.setdefault("gradient_sync", "by_unit")
        mesh.setdefault("send_padding", True)
    return {**data, **sections, "attack": None}  # the new key marks the scenario as upgraded


def _pin_lockstep(data: Any) -> Any:
    """Keep a saved DiLoCo run with adaptive ranks in lockstep, the only form in which its checkpoints load."""
    sections = [data.get(name) if isinstance(data, Mapping) else None for name in ("engine", "schedule", "optimizer")]
    engine, schedule, optimizer = (section if isinstance(section, Mapping) else {} for section in sections)
    saved = engine.keys() >= _SAVED_ENGINE_KEYS and "lockstep" not in engine
    if saved and schedule.get("name") == "diloco" and optimizer.get("name") in _ADAPTIVE_RANK_OPTIMIZERS:
        return {**data, "engine": {**engine, "lockstep": True}}
    return data


def pin_sweep_behavior(data: Any) -> Any:
    """If release b096ffa saved this sweep, adjust its swept values to reproduce that release's behavior."""
    base, over = (data.get("base"), data.get("over")) if isinstance(data, Mapping) else (None, None)
    if not isinstance(base, Mapping) or not isinstance(over, Mapping) or infer_release(base) is None:
        return data
    pinned = {
        key: [_pin_section(key, value) if isinstance(value, Mapping) else value for value in values]
        for key, values in over.items()
        if isinstance(values, list)
    }
    return {**data, "over": {**over, **pinned}}


def _pin_section(key: str, saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the config section at ``key``, adjusted to behave as it did in release b096ffa.

    Invalid values are left for validation to report.
    """
    section, name = dict(saved), saved.get("name")
    if key == "optimizer" and name in _DION_VARIANTS:
        section.setdefault("left_side", "columns")
    elif key == "optimizer" and name == "onebit_adam":
        section.setdefault("bias_correction", True)
    elif key == "optimizer" and name == "normuon" and section.get("kernel") == "svd":
        section.pop("coefficients", None)  # unused by this kernel, which accepts only the current default
    elif key == "workload" and name in ("byte_gpt", "decoder", "digits", "module"):
        batches, batch = section.get("validation_batches"), section.get("batch")
        # Until `repeat` was added, validation used the training batch size.
        if "repeat" not in section and isinstance(batches, int) and isinstance(batch, int):
            section["validation_batches"] = -(-batches * batch // _VALIDATION_BATCH)
        if str(section.get("corpus")).startswith("file:"):
            section.setdefault("parts", "joined")
    elif key == "compression":
        section |= {axis: _pin_section(f"{key}.{axis}", one) for axis, one in saved.items() if isinstance(one, Mapping)}
    elif name == "powersgd" and section.get("alternate") and isinstance(section.get("min_rate"), int | float):
        section["min_rate"] *= 2
    elif key == "network" and "window" not in section:
        section["window"] = _UNLIMITED_WINDOW
        plan, arguments = parse_call("collectives", str(section.get("collectives")))
        if plan in _COLLECTIVE_ARGUMENTS:
            section["collectives"] = format_call(plan, _COLLECTIVE_ARGUMENTS[plan] | arguments)
    return section
