"""Resolution of the MODEL argument of ``simdist plan``."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, suggest
from simdist._src.models import hugging_face
from simdist._src.models.module_adapter.meta_module import ModuleShapes
from simdist._src.models.presets import presets
from simdist._src.models.transformers import Transformers
from simdist._src.models.workload import Workload
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import load
from simdist._src.runs.scenario.timing_config import FAST_CLUSTER

#: Defaults for a model given without a scenario: mixed-precision FSDP2 on one server of 8 H100s connected by NVLink.
#: Additional workers add servers, with one 400 Gbit/s NIC per GPU.
DEFAULT_SCENARIO: dict[str, Any] = {
    "steps": 1,
    "mesh": {"replicas": 1, "shards": 8},
    "optimizer": {"name": "adamw", "lr": 1e-3},
    "wire": {"params": "bf16", "grads": "fp32", "factors": "bf16", "statistics": "fp32"},
    "network": FAST_CLUSTER,
    "compute": {"device": "h100"},
}
#: Upper limit of a Hugging Face model's default context, in tokens. Configurations give the context after long-context
#: fine-tuning, such as 131,072 for Llama 3.1, which was pretrained with 8,192.
MAX_DEFAULT_CONTEXT = 8192
#: Default context of a Hugging Face model that sets no limit, such as Mamba.
FALLBACK_CONTEXT = 2048

_SCENARIO_SUFFIXES = (".py", ".yaml", ".yml")
_SCENARIO_FILES = ("scenario.yaml", "sweep.yaml", "study.yaml")
_HUB_NAME = r"\w[\w.-]*/\w[\w.-]*"


def check_preset(model: str, key: str) -> None:
    """Raise InputError, under the name ``key``, unless ``model`` is a preset."""
    if model not in presets.names():
        raise InputError(
            f"{key}: got {model!r}; expected one of {', '.join(presets.names())}. `simdist report --model` takes other "
            f"models.{suggest(model, presets.names())}"
        )


def is_bare_model(model: str | Path | Scenario | Sweep) -> bool:
    """Return whether ``model`` describes only a model, so that :data:`DEFAULT_SCENARIO` supplies everything else."""
    if isinstance(model, Scenario | Sweep):
        return False
    if model in presets.names() or ".py:" in str(model):
        return True
    if os.path.isdir(model):
        return not any(os.path.isfile(Path(model, name)) for name in _SCENARIO_FILES)
    return Path(model).suffix.lower() not in _SCENARIO_SUFFIXES


def resolve_sweep(model: str | Path | Scenario | Sweep) -> Sweep:
    """Convert a model argument to a sweep. A single scenario becomes a sweep with one point.

    Raises:
        InputError: if the model is unknown or cannot be loaded.
    """
    if isinstance(model, str | Path):
        if is_bare_model(model):
            name, workload = _resolve_workload(str(model))
            return Sweep(base=Scenario.from_dict({**DEFAULT_SCENARIO, "name": name, "workload": workload}))
        model = load(str(model))
    return model if isinstance(model, Sweep) else Sweep(base=model)


def _resolve_workload(model: str) -> tuple[str, Workload]:
    """Return a scenario name and the workload for a preset, a module factory or a Hugging Face model."""
    if model in presets.names():
        return model, presets.get(model).model
    if ".py:" in model:
        return model.rpartition(":")[2] or "module", ModuleShapes(model=model)
    if hub_name := _parse_hub_name(model):
        title = hub_name.partition("/")[2]
        try:
            return _describe_hugging_face(title, hub_name)
        except InputError as error:
            if hint := suggest(title.lower(), presets.names()):
                raise InputError(f"{error}. Presets need no download or extra.{hint}") from error
            raise
    path = Path(os.path.abspath(os.path.expanduser(model)))
    if model and os.path.isfile(path / "config.json"):
        return _describe_hugging_face(path.name, str(path))
    if path.suffix.lower() == ".json" and os.path.isfile(path):
        return _describe_hugging_face(path.parent.name if path.name == "config.json" else path.stem, str(path))
    if model and os.path.isdir(path):
        raise InputError(
            f"got the folder {model!r} without scenario.yaml or config.json; expected a run folder or a Hugging Face "
            "model's folder"
        )
    is_missing_path = not os.path.exists(path) and ("/" in model or path.suffix.lower() == ".json")
    raise InputError(
        f"got the model {model!r}{', which does not exist' if is_missing_path else ''}; expected one of "
        f"{', '.join(presets.names())}, a Hugging Face model (owner/name, its URL, a folder or config.json), a "
        "scenario file, or path/to/file.py:function that returns an nn.Module."
        f"{suggest(model.lower(), presets.names())}"
    )


def _parse_hub_name(model: str) -> str | None:
    """Return ``owner/name`` if ``model`` names a model on huggingface.co, or None if it looks like a local path."""
    if match := re.fullmatch(rf"(?:https://)?(?:huggingface\.co|hf\.co)/({_HUB_NAME})/?", model):
        return match[1]
    # A mistyped path such as runs/frist must not become a request.
    is_local = os.path.isdir(model.partition("/")[0]) or model.lower().endswith(".json")
    return model if re.fullmatch(_HUB_NAME, model) and not is_local else None


def _describe_hugging_face(title: str, model: str) -> tuple[str, Workload]:
    """Return a scenario name and a workload with one sequence per worker. Reads only the model's configuration."""
    limit = hugging_face.get_max_positions(hugging_face.load_config(model, "main", {}, on_bytes=False))
    context = min(limit or FALLBACK_CONTEXT, MAX_DEFAULT_CONTEXT)
    name = re.sub(r"[^\w.+-]+", "-", title, flags=re.ASCII)[:100].strip("-.") or "model"
    return name, Transformers(model=model, context=context, batch=1)
