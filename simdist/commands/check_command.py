"""What ``simdist list`` and ``simdist check`` show."""

from __future__ import annotations

import math
import shutil
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.choosing import Kind
from simdist.codecs import codecs
from simdist.communication.plans import collectives
from simdist.errors import InputError, suggest
from simdist.files.trust import reading
from simdist.files.yaml_text import dump
from simdist.registry import summary_of
from simdist.runs.assembly import build_job, build_task
from simdist.runs.naming import value_label
from simdist.runs.sweeping import points
from simdist.scenario import ATTACK, COMPRESSION, NETWORK, OPTIMIZER, OVERLAP, SCHEDULE, WORKLOAD, Scenario, Sweep
from simdist.scenario.describing import keys_of
from simdist.scenario.loading import load, parse_set, read_data
from simdist.settings import Settings
from simdist.studies.checking import check_study
from simdist.studies.reading import described, in_small
from simdist.studies.settings import StudySettings, TuningSettings
from simdist.timing.device_sheets import CUSTOM, devices
from simdist.timing.devices import STRAGGLERS
from simdist.tracking import trackers

if TYPE_CHECKING:
    from simdist.schedules import Job
    from simdist.workloads.workload import Task

Rows = list[tuple[str, str]]


def _of(kind: Kind) -> Callable[[], Rows]:
    return lambda: [(name, summary_of(thing)) for name, thing in kind.filled().items()]


def _codecs() -> Rows:
    stateless = [(name, summary_of(thing)) for name, thing in codecs.items()]
    # the other half of the catalogue: methods with a memory and robust rules, which go under compression.<axis>
    return stateless + [(f"compression: {name}", summary_of(thing)) for name, thing in COMPRESSION.filled().items()]


def _devices() -> Rows:
    own = (
        "your own numbers: compute.peak_flops, peak_memory, memory; one rate for all arithmetic and no launches until "
        "peaks, products, factorisation and launch say more"
    )
    return [*((name, device.summary) for name, device in devices.items()), (CUSTOM, own)]


def _models() -> Rows:
    from simdist.workloads.presets import presets

    return [(name, preset.summary) for name, preset in presets.items()]


def _collectives() -> Rows:
    return [(name, summary_of(thing)) for name, thing in collectives.items()]


#: all keys of a scenario
KEYS = "keys"
#: columns beyond which lines of text are hard to follow
_WIDEST = 110
LISTS: dict[str, Callable[[], Rows]] = {
    "optimizers": _of(OPTIMIZER),
    "codecs": _codecs,
    "topologies": _of(NETWORK),
    "collectives": _collectives,
    "overlap": _of(OVERLAP),
    "workloads": _of(WORKLOAD),
    "models": _models,
    "schedules": _of(SCHEDULE),
    "devices": _devices,
    "stragglers": _of(STRAGGLERS),
    "trackers": lambda: [(name, summary_of(tracker)) for name, tracker in trackers.items()],
    "attacks": _of(ATTACK),
}


def named() -> list[tuple[str, Any]]:
    """Return all that ``simdist list NAME`` shows by itself; a codec may be called as the method that sends by it."""
    kinds = (OPTIMIZER, COMPRESSION, ATTACK, SCHEDULE, WORKLOAD, OVERLAP, NETWORK)
    return [*(pair for kind in kinds for pair in kind.filled().items()), *codecs.items()]


def list_command(what: str | None) -> dict[str, Any]:
    """Print one list, all of them, or the settings of one thing by its name; return the same as plain data.

    Raises:
        InputError: for what does not exist.
    """
    if what == KEYS:
        return {
            KEYS: _settings("a scenario's keys; `simdist list muon` has those of an optimizer called muon", Scenario)
        }
    if what is None or what in LISTS:
        return {title: _list(title, LISTS[title]()) for title in (LISTS if what is None else [what])}
    things = [thing for name, thing in named() if name == what]
    if not things:
        raise InputError(
            f"got {what!r}; expected one of {', '.join([KEYS, *LISTS])}, or a method's name such as "
            f"adamw.{suggest(what, [KEYS, *LISTS, *(name for name, _ in named())])}"
        )
    return {what: [_settings(f"{what}: {summary_of(thing)}", thing) for thing in things]}


def _list(title: str, rows: Rows) -> dict[str, str]:
    """Print names with a line each."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    table = Table(title=title, title_justify="left", show_header=False, box=None, padding=(0, 2))
    for name, summary in rows:
        table.add_row(escape(name), escape(summary))
    Console().print(table)
    return dict(rows)


def _settings(title: str, settings: type[Settings]) -> list[dict[str, str]]:
    """Print the settings of a class as a scenario has them, each with what it takes and what it changes."""
    width = min(shutil.get_terminal_size().columns, _WIDEST)
    keys = keys_of(settings)
    print(textwrap.fill(title, width))
    for key in keys:
        print(f"\n{key.name}: {key.default}  # {key.kind}")
        print(textwrap.fill(key.meaning, width, initial_indent="    ", subsequent_indent="    "))
    return [key._asdict() for key in keys]


def check_command(path: str, overrides: Sequence[str], trusted: bool = False) -> str:
    """Return what ``simdist check`` prints: of a scenario, else a sweep or a study, and as comments of what is beside.

    Code that only a saved scenario names is not loaded, unless it is trusted; then what was saved is returned, with
    these names.

    Raises:
        InputError: for whatever would stop a run before its first step.
    """
    if trusted or Path(path).suffix == ".py":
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


def check_sweep(sweep: Sweep) -> str:
    """Check every point of a sweep, and return the sweep as YAML with the points as comments."""
    found = points(sweep)
    for point in found:
        try:
            check_scenario(point.scenario)
        except InputError as error:
            raise InputError(f"sweep point {point.name}: {error}") from None
    named = "\n".join(f"#   {point.name}" for point in found)
    return f"{sweep.to_yaml()}# sweep {sweep.name}, points: {len(found)}\n{named}"


def check_whole_study(study: StudySettings) -> str:
    """Check all that a study asks for, and return it as YAML with its methods, networks and target as comments."""
    lines = [f"# study {study.name}, methods: {len(study.methods)}, each on seeds {', '.join(map(str, study.seeds))}"]
    for method in check_study(study):
        grids = (study.tuning or TuningSettings()).grids(method.label)
        tried = "; ".join(f"{key} from {', '.join(map(value_label, values))}" for key, values in grids.items())
        lines.append(f"#   {method.label}: {tried or 'as it is, nothing is tuned'}")
    networks = [f"{key}={','.join(map(value_label, values))}" for key, values in study.networks.items()]
    lines.append(f"#   priced under: {' x '.join(networks) or 'its own network alone'}")
    lines.append(f"#   target: {'chosen by the report' if study.target is None else f'loss {study.target:g}'}")
    if study.quick:
        check_study(in_small(study))
        lines.append("#   --quick can begin, too")
    return study.to_yaml() + "\n".join(lines)
