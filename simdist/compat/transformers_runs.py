"""The models that release 0.1.0 trained, which its checkpoints need.

That release passed overrides to the configuration's constructor, so that values such as ``head_dim`` followed them. It
gave only the outermost configuration a vocabulary of bytes, trained only the decoder of an encoder-decoder model, and
split fused weights into consecutive slices of dimension 0 whatever their layout.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.errors import InputError

if TYPE_CHECKING:
    from simdist.workloads.transformers import Transformers

#: When it resumed a model with such a name, release 0.2.0 added ``is_encoder_decoder: false`` to the stored scenario.
_MARKED_AS_DECODER = re.compile("bart|blenderbot|marian|opus-mt|mvp|pegasus|prophetnet", re.IGNORECASE)
_BYTES = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}


def rebuild_former_config(run: Path, workload: Transformers) -> dict[str, Any] | None:
    """Return a snapshot of the configuration that release 0.1.0 gave ``workload``, if that release trained ``run``.

    The result is also None if the model cannot be read, which is reported when it is built.
    """
    from simdist.workloads import hugging_face
    from simdist.workloads.config_snapshots import take_snapshot

    if not _is_former(_read_trained_scenario(run)):
        return None
    name, settings = workload.model, workload.model_settings
    try:
        saved = {} if hugging_face.is_architecture(name) else hugging_face.read_saved_config(name, workload.revision)
        config_class = hugging_face.get_config_class(saved.get("model_type", name))
        default = config_class()
        if settings["on_bytes"] and not saved:
            saved = {key: value for key, value in _BYTES.items() if hasattr(default, key)}
        changes = {default.attribute_map.get(key, key): value for key, value in settings["config"].items()}
        config = config_class.from_dict(saved | changes)
    except Exception:  # configuration validators may raise anything
        return None
    config.is_encoder_decoder = False
    return take_snapshot(config)


def pin_model(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored scenario with its workload adjusted, if release 0.1.0 stored it."""
    if not _is_former(scenario):
        return dict(scenario)
    return {**scenario, "workload": _pin_workload(scenario["workload"])}


def find_model_overrides(run: Path, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides, by dotted key, that the scenario ``wanted`` needs to load the checkpoints of ``run``."""
    workload = wanted["workload"]
    if _pin_workload(workload) == workload or not any(run.glob("checkpoints/*/manifest.json")):
        return {}
    pinned = _select_pins(workload, pin_model(_read_trained_scenario(run)).get("workload", {}))
    return {f"workload.{key}": value for key, value in pinned.items() if value != workload.get(key)}


def unpin_model(saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return a resumed run's ``saved`` scenario without the overrides that :func:`find_model_overrides` added."""
    was, now = saved.get("workload"), wanted.get("workload")
    if not isinstance(was, Mapping) or not isinstance(now, Mapping):
        return dict(saved)
    restored = {key: now[key] for key, value in _select_pins(now, was).items() if key in now and was.get(key) == value}
    return {**saved, "workload": {**was, **restored}}


def _is_former(scenario: Mapping[str, Any]) -> bool:
    return isinstance(scenario.get("workload"), Mapping) and "save_model" not in scenario.get("checkpoint", {})


def _read_trained_scenario(run: Path) -> Mapping[str, Any]:
    """Return the scenario of a run's last checkpoint, or else its ``scenario.yaml``, which a failed resume rewrites."""
    from simdist.storage.schemas import read_yaml

    for file in sorted(run.glob("checkpoints/step-*/manifest.json"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):  # damaged, or a format without the scenario
            return dict(json.loads(file.read_bytes())["scenario"])
    try:
        return read_yaml(run / "scenario.yaml")
    except InputError:  # the command reports the damage if it needs the file
        return {}


def _select_pins(workload: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``workload`` with those adjustments that ``saved`` has. Release 0.2.0 did not adjust every pattern."""
    selected, pinned = dict(workload), _pin_workload(workload)
    if "config" in pinned and saved.get("config") == pinned["config"]:
        selected["config"] = pinned["config"]
    if pinned.get("split") != workload.get("split") and isinstance(saved.get("split"), Mapping):
        kept = {pattern: layout for pattern, layout in pinned["split"].items() if saved["split"].get(pattern) == layout}
        selected["split"] = {**workload["split"], **kept}
    return selected


def _pin_workload(workload: Mapping[str, Any]) -> dict[str, Any]:
    pinned, name = dict(workload), workload.get("name")
    if name in ("transformers", "module") and workload.get("split"):
        pinned["split"] = {
            pattern: {"sizes": None, "count": setting, "dim": 0, "interleaved": False}
            if isinstance(setting, int)
            else setting
            for pattern, setting in workload["split"].items()
        }
    if name == "transformers" and _MARKED_AS_DECODER.search(Path(workload["model"]).name):
        pinned["config"] = {**workload.get("config", {}), "is_encoder_decoder": False}
    return pinned
