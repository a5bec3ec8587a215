"""The configurations of the ``transformers`` models that format 2 trained, which it did not store.

That release passed overrides to the configuration's constructor, so that values such as ``head_dim`` followed them. It
gave only the outermost configuration a vocabulary of bytes, and trained only the decoder of an encoder-decoder model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.runs.storage.migration.checkpoint_manifests import read_stored_scenario
from simdist._src.runs.storage.migration.settings import infer_settings_format

if TYPE_CHECKING:
    from simdist._src.models.transformers import Transformers

_BYTES = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None, "pad_token_id": None}


def rebuild_former_config(run: Path, workload: Transformers) -> dict[str, Any] | None:
    """Return a snapshot of the configuration that release 0.1.0 gave ``workload``, if that release trained ``run``.

    The result is also None if the model cannot be read, which is reported when it is built.
    """
    from simdist._src.models import hugging_face
    from simdist._src.models.config_snapshots import take_snapshot

    if infer_settings_format(_read_trained_scenario(run)) > 2:
        return None
    name = workload.model
    settings = workload.model_settings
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


def _read_trained_scenario(run: Path) -> Mapping[str, Any]:
    """Return the scenario of a run's last checkpoint, or else its ``scenario.yaml``, which a failed resume rewrites."""
    for file in sorted(run.glob("checkpoints/step-*/manifest.json"), reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError):  # damaged, or a format without the scenario
            return dict(json.loads(file.read_bytes())["scenario"])
    return read_stored_scenario(run)
