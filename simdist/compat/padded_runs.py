"""Runs of earlier releases whose replicas exchanged the all-zero matrices that pad a stack.

Such a run is resumed and repeated with ``mesh.send_padding``, so that its bytes and losses are those of the stored run.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.files.folder_format import read_json_or_empty
from simdist.results.numerics import infer_initial_revision

if TYPE_CHECKING:
    from simdist.scenario import Scenario
    from simdist.schedules import Job

_REVISION = 6


def needs_padding(run: Path, scenario: Scenario, job: Job) -> bool:
    """Return whether the checkpoints of ``run`` hold steps that sent padding, which ``scenario`` would leave out."""
    mesh = scenario.mesh
    if mesh.send_padding is not None or mesh.exchange_options.sends_padding or not _has_old_checkpoints(run):
        return False
    parts = [job.restrict_to_stage(index) for index in range(len(job.stages))] or [job]
    jobs = [scenario.schedule.averages(axis, part) for axis in ("shards", "replicas") for part in parts]
    stacks = [assignment.stack for one in jobs for assignment in one.layout().assignments]
    return any(stack.mesh.replicas > 1 and stack.count > len(stack.names) for stack in stacks)


def may_have_padded(run: Path, scenario: Scenario) -> bool:
    """Return whether ``run`` predates the correction, which could change the bytes of its ``scenario``."""
    if scenario.mesh.send_padding is not None or scenario.mesh.replicas == 1 or scenario.optimizer.elementwise:
        return False
    environment = read_json_or_empty(run / "environment.json")
    return bool(environment) and infer_initial_revision(environment) < _REVISION


def adopt_padding(run: Path, saved: dict[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``saved`` scenario with the ``mesh.send_padding`` of ``wanted``, if resuming ``run`` decides it."""
    if not _has_old_checkpoints(run) or wanted["mesh"].get("send_padding") is False:
        return saved
    others = {key: value for key, value in saved["mesh"].items() if key != "send_padding"}
    return saved | {"mesh": others | {key: value for key, value in wanted["mesh"].items() if key == "send_padding"}}


def _has_old_checkpoints(run: Path) -> bool:
    is_old = infer_initial_revision(read_json_or_empty(run / "environment.json")) < _REVISION
    return is_old and any(run.glob("checkpoints/*/manifest.json"))
