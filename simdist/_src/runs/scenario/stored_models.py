"""The resolved configuration of a ``transformers`` model, kept under ``model`` in a run's ``environment.json``.

A scenario only names its model. The files behind that name, the defaults of transformers and the way in which simdist
applies overrides can all change, so a scenario that is loaded from a run folder carries the stored configuration, and
the commits that it took from huggingface.co. They are not settings: ``scenario.yaml`` and comparisons omit them, and a
change of the model's settings drops them.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.migration.transformers_configs import rebuild_former_config

if TYPE_CHECKING:
    from pydantic import BaseModel

    from simdist._src.models.transformers import Transformers


def describe_model(scenario: BaseModel) -> dict[str, Any]:
    """Return the entries of ``environment.json`` from which :func:`restore_model` rebuilds the scenario's model."""
    if (workload := _get_workload(scenario)) is None:
        return {}
    commits = {"commits": workload.commits} if workload.commits else {}
    return {"model": {"settings": workload.model_settings, "config": workload.snapshot_config(), **commits}}


def restore_model[S: "BaseModel"](scenario: S, run: Path) -> S:
    """Return ``scenario`` with the configuration that ``run`` trained, unless it asks for another model.

    Raises:
        InputError: if the stored configuration is damaged.
    """
    file = run / "environment.json"
    if (workload := _get_workload(scenario)) is None or not file.is_file():
        return scenario
    try:
        environment = json.loads(file.read_bytes())
        if "scenario_sha256" not in environment:  # a user's own files, which have the names of a run's
            return scenario
        if (stored := environment.get("model")) is not None:
            if not _is_same_model(stored["settings"], workload.model_settings):
                return scenario
            return attach_commits(attach_config(scenario, dict(stored["config"])), dict(stored.get("commits", {})))
    except (OSError, ValueError, AttributeError, KeyError, TypeError) as error:
        raise InputError(f"{file} is damaged ({error!r}); expected the file that the run wrote") from error
    return attach_config(scenario, rebuild_former_config(run, workload))


def get_attached_config(scenario: BaseModel) -> Mapping[str, Any] | None:
    """Return the stored configuration that a scenario carries, if any."""
    return None if (workload := _get_workload(scenario)) is None else workload.stored_config


def attach_config[S: "BaseModel"](scenario: S, config: Mapping[str, Any] | None) -> S:
    """Return a scenario that builds its model from the stored ``config``, or ``scenario`` itself if that is None."""
    if config is None or (workload := _get_workload(scenario)) is None:
        return scenario
    return scenario.model_copy(update={"workload": workload.with_stored_config(config)})


def list_hub_models(scenario: BaseModel) -> Mapping[str, str]:
    """Return the revision of each model or tokenizer that a scenario takes from huggingface.co."""
    return {} if (workload := _get_workload(scenario)) is None else workload.hub_models


def list_model_libraries(scenario: BaseModel) -> set[str]:
    """Return the packages that are known to define a scenario's model before it is built."""
    return set() if _get_workload(scenario) is None else {"transformers"}


def get_commits(scenario: BaseModel) -> Mapping[str, str]:
    """Return the commits that a scenario carries in place of those revisions."""
    return {} if (workload := _get_workload(scenario)) is None else workload.commits


def attach_commits[S: "BaseModel"](scenario: S, commits: Mapping[str, str]) -> S:
    """Return a scenario that loads the given commits, and keeps its own for other models."""
    if not commits or (workload := _get_workload(scenario)) is None:
        return scenario
    return scenario.model_copy(update={"workload": workload.with_commits({**workload.commits, **commits})})


def keep_attached_config[S: "BaseModel"](original: BaseModel, changed: S) -> S:
    """Return ``changed`` with the stored configuration of ``original``, if both ask for the same model."""
    before, after = _get_workload(original), _get_workload(changed)
    if before is None or after is None or before.model_settings != after.model_settings:
        return changed
    return attach_commits(attach_config(changed, before.stored_config), before.commits)


def _get_workload(scenario: BaseModel) -> Transformers | None:
    # A scenario with this workload has imported its module, which would slow the start of all others.
    if "simdist._src.models.transformers" not in sys.modules:
        return None
    from simdist._src.models.transformers import Transformers

    workload = getattr(scenario, "workload", None)  # the settings of a launch or a retiming have none
    return workload if isinstance(workload, Transformers) else None


def _is_same_model(stored: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    """Compare model settings. A model's folder may have moved, as it does when a sweep returns from a cluster."""
    was, now = Path(stored["model"]), Path(current["model"])
    moved = was.is_absolute() and now.is_absolute() and was.name == now.name and not was.exists()
    return (was == now or moved) and all(stored[key] == value for key, value in current.items() if key != "model")
