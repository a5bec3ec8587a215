"""Workload settings that rebuild the model with which release 2592e72 wrote a checkpoint.

That release split fused weights into consecutive slices of dimension 0 whatever their layout, and trained only the
decoder of an encoder-decoder model. Its checkpoints fit no other model. New runs of the same scenario are not affected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from simdist.results.io.schemas import read_yaml

#: Layers whose layout is now known. A ``module`` workload may hold any model, so its patterns must name one.
_FUSED_LAYERS = re.compile("c_attn|c_fc|query_key_value|qkv_proj|in_proj_qkv|Wqkv|gate_up_proj")
#: Encoder-decoder models that have a class for their decoder alone.
_WITH_CAUSAL_DECODER = re.compile("bart|blenderbot|marian|opus-mt|mvp|pegasus|prophetnet", re.IGNORECASE)


def pin_model(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored scenario with its workload adjusted, if release 2592e72 stored it."""
    if "save_model" in scenario.get("checkpoint", {}) or not isinstance(scenario.get("workload"), Mapping):
        return dict(scenario)
    return {**scenario, "workload": _pin_workload(scenario["workload"])}


def find_model_overrides(run: Path, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides, by dotted key, that the scenario ``wanted`` needs to load the checkpoints of ``run``."""
    workload = wanted["workload"]
    changed = {key: value for key, value in _pin_workload(workload).items() if value != workload.get(key)}
    if not changed or not any(run.glob("checkpoints/*/manifest.json")):
        return {}
    saved = pin_model(read_yaml(run / "scenario.yaml"))["workload"]
    return {f"workload.{key}": value for key, value in changed.items() if saved.get(key) == value}


def unpin_model(saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return a resumed run's ``saved`` scenario without the overrides that :func:`find_model_overrides` added."""
    was, now = saved.get("workload"), wanted.get("workload")
    if not isinstance(was, Mapping) or not isinstance(now, Mapping):
        return dict(saved)
    restored = {key: now[key] for key, value in _pin_workload(now).items() if key in now and was.get(key, ...) == value}
    return {**saved, "workload": {**was, **restored}}


def _pin_workload(workload: Mapping[str, Any]) -> dict[str, Any]:
    pinned, name = dict(workload), workload.get("name")
    if name in ("transformers", "module") and workload.get("split"):
        pinned["split"] = {
            pattern: {"sizes": None, "count": setting, "dim": 0, "interleaved": False}
            if isinstance(setting, int) and (name == "transformers" or _FUSED_LAYERS.search(pattern))
            else setting
            for pattern, setting in workload["split"].items()
        }
    if name == "transformers" and _WITH_CAUSAL_DECODER.search(Path(workload["model"]).name):
        pinned["config"] = {**workload.get("config", {}), "is_encoder_decoder": False}
    return pinned
