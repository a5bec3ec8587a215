"""``simdist check``: the model and the program are built, so that it refuses what a run would at its start."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from simdist.errors import InputError
from simdist.files.import_trust import reading
from simdist.files.yaml_io import dump
from simdist.runs.builders import build_job, build_task
from simdist.runs.sweep.naming import value_label
from simdist.runs.sweep.runner import points
from simdist.scenario import Scenario, Sweep
from simdist.scenario.loading import load, parse_set, read_data
from simdist.studies.loading import described, in_small
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.studies.validation import check_study

if TYPE_CHECKING:
    from simdist.schedules import Job
    from simdist.workloads.workload import Task


def check_command(path: str, overrides: Sequence[str], trusted: bool = False) -> str:
    """Return what ``simdist check`` prints: of a scenario, else a sweep or a study, and as comments of what is beside.

    Code that only a saved scenario names is not loaded, unless it is trusted; then what was saved is returned, with
    these names.

    Raises:
        InputError: for whatever would stop a run before its first step.
    """
    if trusted or Path(path).suffix.lower() == ".py":
        return _checked(path, overrides)
    with reading(parse_set(overrides)) as gate:
        try:
            return _checked(path, overrides)
        except InputError:
            if not gate.held or overrides:
                raise
    names = "\n".join(f"#   {name}" for name in gate.held)
    return f"{dump(read_data(path))}# code that it names, not loaded and so not checked (--trust does):\n{names}"


def _checked(path: str, overrides: Sequence[str]) -> str:
    """Check all that a file describes; with overrides what they are put into, which is one of it."""
    if overrides:
        found = load(path, overrides)
        return check_sweep(found) if isinstance(found, Sweep) else check_scenario(found)
    text, *others = [
        check_scenario(one)
        if isinstance(one, Scenario)
        else check_sweep(one)
        if isinstance(one, Sweep)
        else check_whole_study(one)
        for one in described(path).values()
    ]
    # what is beside the first is checked as well, and told in its comments
    return "\n".join([text, *(line for other in others for line in other.splitlines() if line.startswith("# "))])


def check_scenario(scenario: Scenario) -> str:
    """Check everything short of running, and return the resolved scenario as YAML with the counts as comments.

    Raises:
        InputError: for whatever would stop the run before its first step.
    """
    task = build_task(scenario)
    job = build_job(scenario, task)
    # a schedule that does not fit the mesh says so when its program is made
    scenario.schedule.program(job)
    sizes = [math.prod(param.shape) for unit in task.units for param in unit.params]
    mesh = scenario.mesh
    codecs_used = ", ".join(f"{kind} {codec}" for kind, codec in scenario.codecs.items())
    lines = [
        f"# workers: {scenario.workers} ({mesh.replicas} replicas x {mesh.shards} shards)",
        f"# on the wire: {codecs_used}",
        f"# parameters: {sum(sizes):,} in {len(sizes)} tensors and {len(task.units)} units",
        *(f"#   {line}" for line in _parameters(task, job)),
        *(f"# note: {note}" for note in job.notes),
    ]
    return scenario.to_yaml() + "\n".join(lines)


def _parameters(task: Task, job: Job) -> list[str]:
    """Return a table of the parameters, as the rules see them, in lines."""
    rules = {name: a for a in job.layout().assignments for name in a.parameters}
    rows = [("parameter", "shape", "role", "rule", "weight decay", "unit")]
    for unit in task.units:
        for param in unit.params:
            a, shape = rules.get(param.name), " x ".join(map(str, param.shape))
            if a is None:
                rule, decay = "frozen" if not param.trained else "no loss reaches it", "-"
            else:
                rule, decay = a.rule.name, f"{a.stack.decay:g}"
            role = "matrix (stacked)" if len(param.shape) > 2 and param.role == "matrix" else param.role
            rows.append((param.name, shape, role, rule, decay, unit.name))
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def _notes(checked: str) -> list[str]:
    """Return the notes of a scenario that was checked, to stand below its name."""
    return [f"#    {line[1:]}" for line in checked.splitlines() if line.startswith("# note: ")]


def check_sweep(sweep: Sweep) -> str:
    """Check every point of a sweep, and return the sweep as YAML with the points as comments."""
    found = points(sweep)
    lines = []
    for point in found:
        try:
            lines += [f"#   {point.name}", *_notes(check_scenario(point.scenario))]
        except InputError as error:
            raise InputError(f"sweep point {point.name}: {error}") from None
    named = "\n".join(dict.fromkeys(lines))
    return f"{sweep.to_yaml()}# sweep {sweep.name}, points: {len(found)}\n{named}"


def check_whole_study(study: StudySettings) -> str:
    """Check all that a study asks for, and return it as YAML with its methods, networks and target as comments."""
    lines = [f"# study {study.name}, methods: {len(study.methods)}, each on seeds {', '.join(map(str, study.seeds))}"]
    for method in check_study(study):
        grids = (study.tuning or TuningSettings()).grids(method.label)
        tried = "; ".join(f"{key} from {', '.join(map(value_label, values))}" for key, values in grids.items())
        lines.append(f"#   {method.label}: {tried or 'as it is, nothing is tuned'}")
        lines += _notes(check_scenario(method.scenario))
    networks = [f"{key}={','.join(map(value_label, values))}" for key, values in study.networks.items()]
    lines.append(f"#   priced under: {' x '.join(networks) or 'its own network alone'}")
    lines.append(f"#   target: {'chosen by the report' if study.target is None else f'loss {study.target:g}'}")
    if study.quick:
        check_study(in_small(study))
        lines.append("#   --quick can begin, too")
    return study.to_yaml() + "\n".join(lines)
