"""Readers for what ``simdist retime`` needs to re-simulate a run: its recorded operations and timing settings.

The rest of the scenario is ignored, so its optimizer, workload and codecs are never imported.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.entry_points import is_entry_point_for
from simdist._src.base.machine.parallel_calls import Reads, has_cluster
from simdist._src.base.settings import is_built_in
from simdist._src.base.settings.registry import to_absolute_import_path
from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.runs.code_hash import find_references
from simdist._src.runs.replay.core import open_recording
from simdist._src.runs.replay.repeated_waves import count_waves
from simdist._src.runs.resume_validation import TIMING_SECTIONS
from simdist._src.runs.retime.repeated_steps import RepeatedSteps
from simdist._src.runs.scenario.dotted_keys import SECTION_SELECTORS
from simdist._src.runs.scenario.method_profiles import ProfiledConditions, describe_work
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions, HasTimingConfig
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.launched_scripts import is_launched
from simdist._src.runs.storage.operation_log import ProgramFile, StepCycle, read_program
from simdist._src.runs.storage.repetition import get_repetition
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import Environment, is_scenario_edited, read_json, read_yaml


def read_timing_config(run: Path, given: Mapping[str, Iterable[Any]] | None = None) -> Conditions:
    """Return the mesh, network, compute and overlap settings of a saved run.

    Args:
        run: the run folder.
        given: the override values that will be applied, by dotted key. Sections that they replace are not loaded.

    Raises:
        InputError: if ``scenario.yaml`` is corrupt, was edited after the run, or references untrusted code in its
            timing settings (:mod:`simdist._src.base.files.import_trust`).
    """
    file = run / "scenario.yaml"
    environment = read_json(run / "environment.json", Environment)  # first, because it rejects a newer format
    data = read_yaml(file)
    if is_scenario_edited(run, environment):
        raise InputError(
            f"{file} was changed after the run (it does not match scenario_sha256 in environment.json), so it no "
            "longer describes the recorded steps; expected the file as the run wrote it. Restore it and change "
            "settings with `simdist retime --set network.KEY=VALUE`, or run the changed scenario in a new folder"
        )
    sections = {key: data[key] for key in ("mesh", *TIMING_SECTIONS) if key in data}
    for key, values in (given or {}).items():
        _drop_replaced_section(sections, key, values)
    compute = sections.get("compute")
    if "compute.profile" in (given or {}) or (isinstance(compute, Mapping) and compute.get("profile")):
        return validate_settings(ProfiledConditions, sections | {"work": describe_work(data)}, str(file))
    return validate_settings(Conditions, sections, str(file))


def read_shown_config(run: Run, given: Mapping[str, Iterable[Any]] | None = None) -> Conditions:
    """Return :func:`read_timing_config` of a run that a report may show under other settings than its own."""
    if run.conditions["compute"].get("profile"):
        given = {"compute.profile": [], **(given or {})}
    settings = read_timing_config(run.recorded_path, given)
    if run.timed_path != run.recorded_path:
        data = {**run.saved, **read_yaml(run.timed_path / "network.yaml")}
        settings = override(settings, {key: data[key] for key in TIMING_SECTIONS if key in data})
    shared = {CONNECTIONS_KEY: run.connections} if run.connections else {}
    return override(settings, {**run.changes, **shared})


def names_outside_inputs(settings: Conditions, others: Mapping[str, Any] = {}) -> bool:
    """Return whether timing settings, or the ``others`` as plain data, name code or files from outside simdist."""
    data = {**others, **settings.to_dict()}
    has_files = any(os.path.isabs(str(value).removeprefix("file:")) for value in flatten_config(data).values())
    is_custom = not (is_built_in(settings.network) and is_built_in(settings.overlap))
    return has_files or is_custom or bool(find_references(data))


def list_read_folders(runs: Iterable[Run]) -> Reads:
    """Return the folders that simulations of ``runs`` read, or None if those need more or are to stay here."""
    parts = [part for run in runs for part in (run, *run.budgets)]
    try:
        if not has_cluster() or any(names_outside_inputs(read_shown_config(part)) for part in parts):
            return None
    except InputError:  # the simulation reports it
        return None
    return {part.recorded_path for part in parts}


def was_launched(run: Path) -> bool:
    """Return whether ``simdist launch`` wrote a run folder."""
    return is_launched(read_yaml(run / "scenario.yaml"))


def _drop_replaced_section(data: dict[str, Any], key: str, values: Iterable[Any]) -> None:
    """Delete from ``data`` a config section that names user code, if the override ``key`` selects something else.

    That code then need not be imported. Keys that apply to every implementation of the section are kept.
    """
    for section, (choice, shared) in SECTION_SELECTORS.items():
        *outer, last = section.split(".")
        inside: Any = data
        for part in outer:
            inside = inside.get(part) or {}
        old = inside.get(last)
        if key not in (section, f"{section}.{choice}") or not isinstance(old, Mapping):
            continue
        name = str(old.get(choice))
        if any(is_entry_point_for(value, name) for value in values):
            continue
        if ":" in name and name not in [to_absolute_import_path(value) for value in values if isinstance(value, str)]:
            del inside[last]
            inside |= {last: left} if (left := {key: old[key] for key in shared if key in old}) else {}


@contextmanager
def reject_time_overflow(run: Path) -> Iterator[None]:
    """Convert arithmetic errors caused by extreme timing settings into InputError."""
    try:
        yield
    except (OverflowError, ZeroDivisionError) as error:
        raise InputError(
            f"{run / 'scenario.yaml'} or program.json: got settings or steps whose simulated time overflows "
            f"({error}); expected smaller values"
        ) from error


def read_recording(run: Path, conditions: HasTimingConfig) -> tuple[StepOps, ...] | EventLog:
    """Return the operations of each step on the run's last mesh, or the workers' log if they issued different ones.

    Raises:
        InputError: if ``program.json`` is missing, corrupt or inconsistent with the mesh.
    """
    recording = read_program(run / "program.json")
    if isinstance(recording, ProgramFile):
        program = recording.split_by_mesh()[-1]
        check_roots(run, program, conditions)
        return StepCycle(program) if recording.is_cycle else tuple(program)
    check_workers(run, recording, conditions)
    return recording


def read_repeated_steps(run: Path, conditions: Conditions, summary: Mapping[str, Any]) -> RepeatedSteps:
    """Return the steps of a run on one mesh, with the repetition that its ``summary.json`` gives, if any.

    Raises:
        InputError: if ``program.json`` is missing, corrupt, or inconsistent with the mesh or the summary.
    """
    recording = open_recording(read_recording(run, conditions))
    repetition = get_repetition(summary)
    recorded = recording.count_steps()
    if repetition.end > recorded or recorded + repetition.added_steps != summary.get("steps"):
        raise InputError(
            f"{run} is damaged: program.json has {recorded} steps, which do not give the {summary.get('steps')} steps "
            "of summary.json; write the folder again"
        )
    return RepeatedSteps(recording, repetition)


def check_workers(run: Path, log: EventLog, conditions: HasTimingConfig) -> None:
    """Raise InputError unless ``log`` has as many workers as the mesh of ``conditions``."""
    if len(log.wave_indices) != conditions.workers:
        raise InputError(
            f"{run} is damaged: program.json has {len(log.wave_indices)} workers, but scenario.yaml has "
            f"{conditions.workers}; run the scenario again"
        )


def check_roots(run: Path, program: list[StepOps], conditions: HasTimingConfig) -> None:
    """Raise InputError if a recorded collective has a root or process groups outside the mesh of ``conditions``."""
    file, mesh = run / "program.json", conditions.mesh.shape
    for op in {op for wave, _ in count_waves(program) for op in wave if isinstance(op, CollectiveOp)}:
        if op.root >= mesh.size(op.axis):
            raise InputError(
                f"{file} is damaged (root: got {op.root} for {mesh.size(op.axis)} {op.axis}); run the scenario again"
            )
        if op.by_group and len(op.by_group) != (groups := len(mesh.list_groups(op.axis))):
            raise InputError(
                f"{file} is damaged (by_group: got {len(op.by_group)} for {groups} groups); run the scenario again"
            )
