"""``simdist check``: build the model and the training loop without training, to catch a run's startup errors."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from simdist._src.base.errors import InputError
from simdist._src.base.files.import_trust import block_scenario_imports
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.settings.units import format_epochs, format_size
from simdist._src.extras.planner.checked_job import SHAPES_NOTE, build_checked_job
from simdist._src.extras.studies.budgets import expand_budgets, list_budget_notes, resolve_budgets, scale_to_budgets
from simdist._src.extras.studies.loading import apply_quick_overrides, load_definitions
from simdist._src.extras.studies.overrides import STUDY_KEYS, override_study
from simdist._src.extras.studies.rungs import expand_rungs
from simdist._src.extras.studies.second_size import build_cluster
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.extras.studies.validation import check_study, resolve_study_budgets
from simdist._src.frontend.commands.check_gpu import GpuEstimates
from simdist._src.models.data.record_batches import RecordBatches
from simdist._src.models.workload import Task
from simdist._src.runs.builders import assign_actor_blocks, build_task
from simdist._src.runs.process_memory import estimate_peak_bytes
from simdist._src.runs.relaunch import describe_command
from simdist._src.runs.scenario import KINDS, Scenario, Sweep
from simdist._src.runs.scenario.launch_loading import load_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.loading import load, parse_set, read_data
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.size_limits import estimate_memory
from simdist._src.runs.storage.arguments.masking import mask_settings
from simdist._src.runs.storage.unused_settings import drop_shared_notes
from simdist._src.runs.streaming_choice import enable_streaming, explain_whole_model
from simdist._src.runs.sweep.naming import value_label
from simdist._src.runs.sweep.runner import expand_sweep
from simdist._src.runs.timing_builders import build_step_simulator
from simdist._src.runs.transfer_settings import add_transfer_notes
from simdist._src.training.schedules import Job

_ALL_SETTINGS = "\n# all settings, with their defaults:\n"
_MAX_TABLE_ROWS = 40
#: The index of a layer in a dotted name.
_INDEX = re.compile(r"(?<![^.])\d+(?![^.])")


def check_command(path: str, overrides: Sequence[str], trusted: bool = False, gpu: GpuEstimates | None = None) -> str:
    """Validate a scenario, sweep or study and return the text that ``simdist check`` prints.

    Code that a saved scenario refers to is loaded only if ``trusted`` is set. Otherwise the saved settings are returned
    unvalidated, with a list of the skipped imports.

    Args:
        gpu: receives the estimate of each run, sweep and study, with which the text then opens.

    Raises:
        InputError: for any problem that would stop a run before its first step.
    """
    if trusted or Path(path).suffix.lower() == ".py":
        return _check_file(path, overrides, gpu)
    with block_scenario_imports(parse_set(overrides)) as gate:
        try:
            return _check_file(path, overrides, gpu)
        except InputError:
            if not gate.blocked or overrides or gpu:
                raise
    names = "\n".join(f"#   {name}" for name in gate.blocked)
    return (
        f"{dump_yaml(mask_settings(read_data(path)))}# referenced code that was not loaded or checked (use --trust to "
        f"load it):\n{names}"
    )


def _check_file(path: str, overrides: Sequence[str], gpu: GpuEstimates | None) -> str:
    """Validate the scenarios, sweeps and studies of a file, and return the first in full after all summaries."""
    if (launch := load_launch(path, parse_set(overrides))) is not None:
        if gpu is not None:
            raise InputError("--gpu: got a launched script, whose model is unknown; expected a scenario")
        return check_launch(launch)
    text, *others = [
        check_scenario(definition, gpu)
        if isinstance(definition, Scenario)
        else check_sweep(definition, gpu)
        if isinstance(definition, Sweep)
        else check_and_format_study(definition, gpu)
        for definition in _load_overridden(path, overrides, with_study=gpu is not None)
    ]
    summaries = [name.partition(_ALL_SETTINGS)[0] for name in (text, *others)]
    return "\n".join([*(gpu.format() if gpu else ()), *summaries]) + _ALL_SETTINGS + text.partition(_ALL_SETTINGS)[2]


def _load_overridden(path: str, overrides: Sequence[str], with_study: bool) -> list[Scenario | Sweep | StudySettings]:
    """Return a file's definitions, or those that ``overrides`` apply to.

    A study is among those if they name one of its own keys, or ``with_study``. Its grids may otherwise conflict.
    """
    if not overrides:
        return [*load_definitions(path).values()]
    changes = parse_set(overrides)
    names_study = any(key.partition(".")[0] in {*STUDY_KEYS, "base"} - {"name"} for key in changes)
    definitions = load_definitions(path) if with_study or names_study else {}
    if not isinstance(study := definitions.get("study"), StudySettings):
        return [load(path, overrides)]
    others = [] if names_study or len(definitions) == 1 else [load(path, overrides)]
    return [*others, override_study(study, changes)]


def shorten_for_terminal(text: str) -> str:
    """Return the comments of :func:`check_command`, which its hundreds of settings would scroll off the screen."""
    comments, has_settings, _ = text.partition(_ALL_SETTINGS)
    return f"{comments}\n# Add --verbose for all settings, with their defaults." if has_settings else text


def _format(comments: Iterable[str], yaml: str) -> str:
    return "\n".join(comments) + _ALL_SETTINGS + yaml.rstrip("\n")


def _select_changes(settings: BaseModel, plain: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of ``plain``, the stored form of ``settings``, that are not defaults."""
    changes = {}
    for key, field in type(settings).model_fields.items():
        value = getattr(settings, key)
        default = field.get_default(call_default_factory=True, validated_data={})
        if key not in plain or key not in settings.model_fields_set or value == default:
            continue
        if isinstance(default, BaseModel) and plain[key] == to_plain_data(default, KINDS):  # it inherits a value
            continue
        changes[key] = plain[key]
        if isinstance(value, BaseModel) and isinstance(plain[key], Mapping):
            kind = {name: plain[key][name] for name in ("name", "topology", "policy") if name in plain[key]}
            changes[key] = kind | _select_changes(value, plain[key])
    return changes


def check_launch(settings: LaunchSettings) -> str:
    """Validate a launch without reading its script, and return the command as a comment, followed by its YAML.

    Raises:
        InputError: if the network or compute settings do not fit the ranks.
    """
    build_step_simulator(settings)
    script = settings.launch
    lines = [f"# workers: {settings.workers}", f"# each runs: {describe_command(script)}"]
    if not Path(script.directory, "" if script.module else script.script).exists():
        lines.append("# note: that path does not exist here; set launch.directory or launch.script to run it")
    return _format(lines, override(settings, {"launch": mask_settings(settings.to_dict())["launch"]}).to_yaml())


def check_scenario(scenario: Scenario, gpu: GpuEstimates | None = None) -> str:
    """Validate a scenario without training, and return summary comments followed by its resolved YAML.

    Raises:
        InputError: for any problem that would stop the run before its first step.
    """
    task, job = _check_job(scenario)
    if gpu is not None:
        gpu.add_runs("run", [scenario])
    sizes = [math.prod(param.shape) for unit in task.units for param in unit.params]
    mesh = scenario.mesh
    codecs_used = ", ".join(f"{kind} {codec}" for kind, codec in scenario.codecs.items())
    data = getattr(task, "batches", None)
    labels, notes = data.survey(job.notes) if isinstance(data, RecordBatches) else ([], list(job.notes))
    changes = dump_yaml(_select_changes(scenario, scenario.to_dict()))
    lines = [
        "# settings that differ from the defaults:",
        *(f"#   {line}" for line in changes.splitlines()),
        f"# workers: {scenario.workers} ({mesh.shape})",
        *(_describe_memory(scenario, job) if gpu is None else ()),
        f"# codecs: {codecs_used}",
        f"# parameters: {sum(sizes):,} in {len(sizes)} tensors and {len(task.units)} units",
        *(f"#   {line}" for line in _parameter_table(task, job)),
        *_describe_data(scenario, task),
        *(f"# {line}" for line in labels),
        *(f"# note: {note}" for note in notes),
    ]
    return _format(lines, scenario.to_yaml())


def _describe_data(scenario: Scenario, task: Task) -> list[str]:
    """Return a comment with the size of the training data and the number of epochs, unless the data is unlimited."""
    if (sampler := task.sampler) is None:
        return []
    epochs = format_epochs(scenario.steps * sampler.epochs_per_step)
    return [f"# data: {epochs} of {sampler.length:,} {sampler.unit}; {len(task.validation):,} validation batches"]


def _describe_memory(scenario: Scenario, job: Job) -> list[str]:
    """Return comments that say whether workers stream the model, and how much memory each process needs."""
    is_ray = scenario.engine.name == "ray"
    if scenario.engine.device == "cuda" and not is_ray:
        return ["# add --gpu NAME, such as --gpu h100, for the memory and the wall hours on that GPU"]
    workers = max(map(len, assign_actor_blocks(scenario))) if is_ray else scenario.workers
    reason = explain_whole_model(scenario, job, workers)
    if reason is None and job.task.streaming_obstacle and SHAPES_NOTE not in job.notes:
        # Run the trial passes that the actors would run.
        reason = build_task(override(scenario, {"engine.streaming": True})).streaming_obstacle
    job = job if reason else enable_streaming(scenario, job)
    path = f"the whole model, because {reason}" if reason else "one unit at a time"
    if job.streams and not job.evaluates_shards:
        path += ", but the whole model for validation and the final model"
    if (size := estimate_peak_bytes(scenario, job, workers)) is not None:
        amount = f"about {format_size(size, 2)}, beside Python, torch and the data"
    else:
        amount = "unknown" if job.streams else f"at least {format_size(max(estimate_memory(scenario, workers)), 2)}"
    holder = f"per actor of {workers} worker{'s' * (workers > 1)}" if is_ray else "of the process"
    return [f"# gathers: {path}", f"# memory {holder}: {amount}"]


def _parameter_table(task: Task, job: Job) -> list[str]:
    """Return the lines of a table that gives each parameter's shape, role, optimizer, weight decay and FSDP unit."""
    assignments = {name: assignment for assignment in job.layout().assignments for name in assignment.parameters}
    rows: list[tuple[str, ...]] = [("parameter", "shape", "role", "optimizer", "weight decay", "unit")]
    for unit in task.units:
        for param in unit.params:
            assignment, shape = assignments.get(param.name), " x ".join(map(str, param.shape))
            if assignment is None:
                rule, decay = "frozen" if not param.trained else "unused by the loss", "-"
            else:
                rule, decay = assignment.rule.name, f"{assignment.stack.decay:g}"
            setting = param.layout.setting
            role = param.role if setting == param.role else f"{param.role} ({setting})"
            rows.append((param.name, shape, role, rule, decay, unit.name))
    if len(rows) > _MAX_TABLE_ROWS:  # repeated layers would scroll the summary off the screen
        rows = [*dict.fromkeys((_INDEX.sub("*", name), *rest, _INDEX.sub("*", unit)) for name, *rest, unit in rows)]
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def _check_job(scenario: Scenario) -> tuple[Task, Job]:
    task, job = build_checked_job(scenario)
    # Building the program checks that the schedule supports the mesh.
    scenario.schedule.build_program(job)
    return task, add_transfer_notes(scenario, job)


def check_sweep(sweep: Sweep, gpu: GpuEstimates | None = None) -> str:
    """Validate every configuration of a sweep, and return the sweep as YAML with the configurations as comments."""
    sweep_points = expand_sweep(sweep)
    expand_budgets(sweep_points, sweep.budgets)
    if sweep.at_size is not None:
        build_cluster(sweep.at_size)
    lines, checked = [], []
    for point in sweep_points:
        try:
            checked.append((point.scenario, _check_job(point.scenario)[1].notes))
        except InputError as error:
            raise InputError(f"sweep point {point.name}: {error}") from None
    if gpu is not None:
        scenarios = [point.scenario for point in sweep_points]
        gpu.add_runs("sweep", scenarios, resolve_budgets(sweep.budgets, scenarios))
    for point, notes in zip(sweep_points, drop_shared_notes(checked), strict=True):
        lines += [f"#   {point.name}", *(f"#     note: {note}" for note in notes)]
    return _format([f"# sweep {sweep.name}, points: {len(sweep_points)}", *dict.fromkeys(lines)], sweep.to_yaml())


def check_and_format_study(study: StudySettings, gpu: GpuEstimates | None = None) -> str:
    """Validate a study, and return it as YAML with its methods, networks and target loss as comments."""
    lines = [f"# study {study.name}, methods: {len(study.methods)}, each on seeds {', '.join(map(str, study.seeds))}"]
    methods = check_study(resolved := resolve_study_budgets(study), from_shapes=True)
    checked = [(method.scenario, _check_job(method.scenario)[1].notes) for method in methods]
    own_notes = drop_shared_notes(checked)
    shared = [note for note in own_notes[0] if all(note in notes for notes in own_notes)]
    lines += [f"#   note: {note}" for note in shared]
    for method, notes in zip(methods, own_notes, strict=True):
        grids = (study.tuning or TuningSettings()).grids(method.label)
        tried = "; ".join(f"{key} from {', '.join(map(value_label, values))}" for key, values in grids.items())
        lines.append(f"#   {method.label}: {tried or 'not tuned'}")
        lines += [f"#     note: {note}" for note in notes if note not in shared]
        if resolved.budgets:
            some = "those that enclose the target among " if resolved.budgets == "auto" else ""
            steps = (str(scaled.steps) for scaled in scale_to_budgets(method.scenario, resolved.budgets))
            lines.append(f"#     budgets: {some}{', '.join(steps)} steps")
            lines += [f"#     {note}" for note in list_budget_notes([method.scenario], resolved.budgets)]
    networks = [f"{key}={','.join(map(value_label, values))}" for key, values in study.networks.items()]
    lines.append(f"#   retimed over: {' x '.join(networks) or 'nothing (base network only)'}")
    target = f"loss {study.target:g}" if isinstance(study.target, float) else study.target
    lines.append(f"#   target: {target or 'chosen by the report'}")
    at_rungs = []
    for rung in expand_rungs(study, from_shapes=True) if study.rungs else ():
        at_rungs += check_study(rung.study, from_shapes=True)
        lines += [f"#   rung {note}" for note in rung.notes]
    if gpu is not None:
        gpu.add_study(resolved, at_rungs or methods)
    if study.quick:
        quick = apply_quick_overrides(study)
        for reduced in [rung.study for rung in expand_rungs(quick, from_shapes=True)] if quick.rungs else [quick]:
            check_study(reduced, from_shapes=True)
        lines.append("#   the --quick version is valid too")
    return _format(lines, study.to_yaml())
