"""Runs of earlier releases whose workers exchanged the all-zero matrices that pad a stack.

Such a run is resumed and repeated with ``mesh.send_padding``, so that its bytes and losses are those of the stored run.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.compat.checkpoint_manifests import OLD_FORMATS
from simdist.files.folder_format import read_json_or_empty
from simdist.storage.checkpoints import PADDED_FORMAT
from simdist.storage.numerics import infer_initial_revision

if TYPE_CHECKING:
    from simdist.scenario import Scenario
    from simdist.schedules import Job

#: The numerics revisions since which replicas, and shards, send no padding.
_REPLICAS_REVISION = 6
_SHARDS_REVISION = 8
#: Where ``environment.json`` keeps the setting of a resumed run, whose revision may have become the current one.
PADDING_KEY = "former_padding"


def find_former_padding(run: Path, scenario: Scenario) -> dict[str, Any]:
    """Return the override with which ``scenario`` sends the padding that the release of ``run`` sent, if any."""
    mesh = scenario.mesh
    environment = read_json_or_empty(run / "environment.json")
    if mesh.send_padding is not None or mesh.exchange_options.sends_padding or not environment:
        return {}
    if PADDING_KEY in environment:
        return {"mesh.send_padding": environment[PADDING_KEY]}
    revision = infer_initial_revision(environment)
    if revision < _REPLICAS_REVISION and mesh.replicas > 1:
        return {"mesh.send_padding": True}
    if revision >= _SHARDS_REVISION or mesh.shards == 1:
        return {}
    # Those releases stored the number of padding matrices only in the titles of a stack's transfers.
    programs = [*run.glob("program.json"), *run.glob("checkpoints/*/program.json")]
    return {"mesh.send_padding": "shards"} if any(b" dummies" in file.read_bytes() for file in programs) else {}


def has_uneven_stacks(scenario: Scenario, job: Job) -> bool:
    """Return whether padding would add a matrix to any stack."""
    job = replace(job, pads_stacks=True)
    parts = [job.restrict_to_stage(index) for index in range(len(job.stages))] or [job]
    jobs = [scenario.schedule.averages(axis, part) for axis in ("shards", "replicas") for part in parts]
    return any(a.stack.count > len(a.stack.names) for one in jobs for a in one.layout().assignments)


def has_padded_states(run: Path, scenario: Scenario) -> bool:
    """Return whether ``scenario`` continues a checkpoint of ``run`` whose stacks are padded, as up to release 0.7.0.

    A schedule may keep stacks anywhere in its state, so they stay padded until another mesh has them resharded anyway.
    """
    for file in sorted(run.glob("checkpoints/step-*/manifest.json"), reverse=True):
        manifest = read_json_or_empty(file)
        with suppress(KeyError, TypeError):  # a damaged checkpoint is reported when it is loaded
            if manifest["format"] in OLD_FORMATS:
                return True
            mesh = manifest["scenario"]["mesh"]
            is_same_mesh = (mesh["replicas"], mesh["shards"]) == (scenario.mesh.replicas, scenario.mesh.shards)
            return is_same_mesh and manifest["format"] <= PADDED_FORMAT
    return False


def adopt_padding(run: Path, saved: dict[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``saved`` scenario with the ``mesh.send_padding`` of ``wanted``, if resuming ``run`` decides it."""
    if not has_old_checkpoints(run) or wanted["mesh"].get("send_padding") is False:
        return saved
    others = {key: value for key, value in saved["mesh"].items() if key != "send_padding"}
    return saved | {"mesh": others | {key: value for key, value in wanted["mesh"].items() if key == "send_padding"}}


def has_old_checkpoints(run: Path) -> bool:
    """Return whether ``run`` has checkpoints that predate the corrections."""
    environment = read_json_or_empty(run / "environment.json")
    is_old = PADDING_KEY in environment or infer_initial_revision(environment) < _SHARDS_REVISION
    return is_old and any(run.glob("checkpoints/*/manifest.json"))
