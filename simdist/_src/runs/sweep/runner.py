"""Execution of sweeps, with one run folder per point (combination of values). Finished points are skipped."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Protocol

from simdist._src.base.errors import InputError, join_first, warn_caller
from simdist._src.base.files.named_files import list_edited_files
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.base.machine.signals import handle_signals
from simdist._src.base.settings.units import format_time
from simdist._src.base.user_frames import LOCATION_PREFIX, describe_error
from simdist._src.runs.observers import RunObserver, SweepObserver
from simdist._src.runs.reruns import warn_of_reuse
from simdist._src.runs.resume_validation import EXECUTION_SECTIONS
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.start_state import StartState
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.config_diff import describe_differences, flatten_with_indices, is_within
from simdist._src.runs.storage.migration.added_keys import adopt_added_keys
from simdist._src.runs.storage.output_folder import claim_folder, detect_folder_kind, is_vacant, lock_folder
from simdist._src.runs.storage.schemas import (
    Environment,
    is_scenario_edited,
    read_json,
    read_summary,
    read_unmigrated_yaml,
    read_yaml,
)
from simdist._src.runs.storage.unused_settings import drop_shared_notes, parse_unused_key
from simdist._src.runs.stored_defaults import StoredDefaults
from simdist._src.runs.sweep import grid as combinations
from simdist._src.runs.sweep.global_batch import describe_growing_batch, hold_global_batch
from simdist._src.runs.sweep.naming import LABEL
from simdist._src.runs.sweep.stored_starts import check_stored_starts
from simdist._src.runs.sweep.sweep_file import write_sweep_file
from simdist._src.runs.user_code import compare_user_code, pin_user_code, watch_user_code

#: One point of a sweep.
Point = combinations.GridPoint[Scenario]


#: :func:`run_or_resume_point` with its arguments ``run``, ``go_on`` and ``rule`` bound.
PointFn = Callable[..., object]


class RunFn(Protocol):
    """A function that runs one sweep point, such as :func:`simdist._src.runs.runner.run`."""

    def __call__(
        self, scenario: Scenario, *, out: Path, progress: bool | RunObserver, ray_address: str | None
    ) -> Path: ...


class ResumeFn(Protocol):
    """A function that resumes an unfinished sweep point in a locked folder."""

    def __call__(
        self, folder: Path, scenario: Scenario, *, progress: bool | RunObserver, ray_address: str | None
    ) -> bool: ...


class EarlyStoppingRule(Protocol):
    """An early-stopping rule, which wraps a run's progress observer in one that can end the run."""

    def __call__(self, scenario: Scenario, progress: bool | RunObserver) -> RunObserver: ...


@dataclass(frozen=True)
class PointOutcome:
    """The result of one sweep point: its status, its run's ``summary.json`` and any error message."""

    point: Point
    status: Literal["done", "skipped", "failed"]
    summary: dict[str, Any] = field(default_factory=dict)
    message: str = ""

    def __str__(self) -> str:
        if LOCATION_PREFIX in self.message:
            return "failed in user code; the error follows the last run"
        if self.status != "done":
            return {"skipped": "already finished, skipped", "failed": f"failed: {self.message}"}[self.status]
        loss, seconds = self.summary.get("final_val_loss"), self.summary.get("wall_seconds")
        details = [f"val loss {loss:.4f}"] if loss is not None else []
        return ", ".join(["done", *details, *([f"{format_time(seconds)} wall"] if seconds is not None else [])])


def expand_sweep(sweep: Sweep) -> list[Point]:
    """Return all points of a sweep in order, with the last key varying fastest.

    Raises:
        InputError: if a combination is not a valid scenario.
    """
    points = combinations.expand_grid(sweep.base, sweep.over, sweep.fixed, sweep.methods)
    held = hold_global_batch(sweep, {point.name: point.scenario for point in points})
    return [replace(point, scenario=held[point.name]) for point in points]


def is_point_finished(
    folder: Path, wanted: Mapping[str, Any], *, or_diverged: bool = False, others: Iterable[Path] = ()
) -> bool:
    """Return whether ``folder`` contains the finished run of a sweep point. If not, the point can be run or resumed.

    Args:
        wanted: the point's scenario, as plain data.
        or_diverged: whether a diverged run counts as finished, since rerunning it would give the same result.
        others: further runs of other scenarios, for the error to list.

    Raises:
        InputError: if the folder contains anything other than this point's run.
    """
    if is_vacant(folder):
        return _reject_symlink(folder)
    if (kind := detect_folder_kind(folder)) != "run":
        contents = f"a {kind}" if kind else "files that simdist did not create"
        raise InputError(
            f"--out: got {str(folder)!r}, which contains {contents}; expected the same run, or an empty folder"
        )
    summary = read_summary(folder)
    done = summary.get("status") == "done" and summary.get("steps", wanted["steps"]) >= wanted["steps"]
    done = done or (or_diverged and summary.get("status") == "diverged")
    if differences := diff_saved_scenario(folder, wanted):
        stale = [str(path) for path in dict.fromkeys([folder, *others])]
        raise InputError(
            f"--out: got {str(folder)!r}, which holds {'the finished' if done else 'an unfinished'} run of another "
            f"scenario ({differences}); expected a new folder: choose another --out, or delete "
            f"{f'all {len(stale)} such runs' if stale[1:] else 'this one'}: rm -r {shlex.join(stale)}"
        )
    return done or _reject_symlink(folder)


def find_finished_points(points: Sequence[Point], out: Path, *, or_diverged: bool = False) -> set[str]:
    """Return the names of the points that :func:`is_point_finished` from the same start. An error lists stale runs."""
    wanted = {point.name: point.scenario.to_dict() for point in points}
    runs = [name for name in wanted if detect_folder_kind(out / name) == "run" and not is_vacant(out / name)]
    stale = (out / name for name in runs if diff_saved_scenario(out / name, wanted[name]))
    finished = {
        name for name in wanted if is_point_finished(out / name, wanted[name], or_diverged=or_diverged, others=stale)
    }
    check_stored_starts(out, {point.name: point.scenario for point in points}, finished)
    environments = {name: read_json(out / name / "environment.json", Environment) for name in sorted(finished)}
    doubts = [doubt for name in environments for doubt in compare_user_code(environments[name], wanted[name]).doubts]
    if doubts:
        warn_caller(
            f"the finished runs in {out.name!r} are reused, but {'; '.join(dict.fromkeys(doubts))}. If you changed "
            "a value that affects training, choose another --out"
        )
    return finished


def _reject_symlink(folder: Path) -> Literal[False]:
    """Raise InputError if ``folder`` is a symlink; otherwise return False, the caller's value for "not finished".

    Raises:
        InputError: if ``folder`` is a symlink, because its target may belong to another sweep.
    """
    if folder.is_symlink():
        raise InputError(
            f"--out: got {str(folder)!r}, a symlink to {str(folder.resolve())!r}, which contains no finished run; "
            "expected a folder, or a link to a finished run"
        )
    return False


def diff_saved_scenario(folder: Path, wanted: Mapping[str, Any], free: Collection[str] = ()) -> str:
    """Describe how the run saved in ``folder`` differs from the scenario ``wanted``, or return an empty string.

    Settings that do not affect results, such as ``engine``, are ignored.

    Args:
        free: further keys or sections to ignore.
    """
    try:
        saved = read_yaml(folder / "scenario.yaml")
        environment = read_json(folder / "environment.json", Environment)
    except InputError as error:
        return str(error)
    was = flatten_with_indices(adopt_added_keys(saved, wanted), free)
    differences = describe_differences(was, flatten_with_indices(wanted, free), (*EXECUTION_SECTIONS, *free))
    code = compare_user_code(environment, wanted)
    differences += [f"the code of {code.describe(key)}" for key in code.certain]
    differences += [
        f"the file of {key} was edited" for key in list_edited_files(environment, wanted) if not is_within(key, free)
    ]
    if not differences and is_scenario_edited(folder, environment):
        return (
            "its scenario.yaml was edited or belongs to another run: it does not match scenario_sha256 in "
            "environment.json"
        )
    return "; ".join(differences)


def match_renamed(wanted: Sequence[Point], sweep: Sweep, out: Path) -> dict[str, Point]:
    """Find the runs that are stored under another name, so that they are neither retrained nor reported twice.

    A name changes with a method's label, and with the keys of a swept section, which a later release may extend.

    Returns:
        expected folder name -> the sweep point, with its name changed to that of the existing folder.
    """
    taken = {point.name for point in wanted}
    stored = sorted(file.parent for file in out.glob("[!.]*/scenario.yaml") if file.parent.name not in taken)
    missing = [(point, point.scenario.to_dict()) for point in wanted if stored and is_vacant(out / point.name)]
    # Execution settings identify a run only if the sweep varies them.
    varied = {key.partition(".")[0] for keys in (sweep.over, *sweep.methods.values()) for key in keys}
    ignored = {*EXECUTION_SECTIONS} - varied | {LABEL}
    labels = {point.scenario.label for point in wanted}
    renamed: dict[str, Point] = {}
    for folder in stored:
        if folder.is_symlink() or detect_folder_kind(folder) != "run":
            continue
        with suppress(InputError):  # reports name a damaged run
            saved = read_yaml(folder / "scenario.yaml")
            for point, settings in missing:
                if point.name in renamed or saved.get(LABEL) in labels - {point.scenario.label}:
                    continue
                is_equal = not describe_differences(adopt_added_keys(saved, settings), settings, ignored)
                if is_equal and not diff_saved_scenario(folder, settings):
                    renamed[point.name] = replace(point, name=folder.name)
                    break
    return renamed


def relabel(folder: Path, label: str | None) -> None:
    """Change the label of a saved run. The scenario hash excludes it, so the run does not count as edited."""
    file = folder / "scenario.yaml"
    saved = read_unmigrated_yaml(file)
    if saved.get(LABEL) != label:
        with lock_folder(folder):
            write_text_atomically(file, dump_yaml({**saved, LABEL: label}))


@handle_signals()
@watch_user_code()
def run_sweep(
    sweep: Sweep,
    out: Path,
    carry_out: Launcher,
    *,
    board: SweepObserver | None = None,
    publish: Callable[[Path], None] = lambda path: None,
) -> list[PointOutcome]:
    """Run each unfinished point of a sweep in its own folder under ``out``. A failed point does not stop the rest.

    Args:
        sweep: the sweep. All points are validated before the first one starts.
        out: a new folder, or the folder of a sweep to resume, extend or join
            (:mod:`simdist._src.runs.sweep.sweep_file`).
        carry_out: runs the points sequentially (:func:`make_sequential_launcher`) or in parallel
            (:mod:`simdist._src.runs.sweep.parallel`).
        board: the progress observer.
        publish: called with ``sweep.yaml`` once it is written, and with each point's folder after its run.

    Returns:
        the outcome of each point, in order.

    Raises:
        InputError: if a combination is invalid, ``out`` is not a sweep folder, or a point's folder has other results.
    """
    board = board or SweepObserver()
    with open_sweep(sweep, out, board, publish) as (all_points, ready, ended):
        if note := describe_growing_batch(sweep, [point.scenario for point in all_points]):
            board.print_line(note)
        return run_points(all_points, ready, out, carry_out, board, ended)


@contextmanager
def open_sweep(
    sweep: Sweep,
    out: Path,
    board: SweepObserver,
    publish: Callable[[Path], None],
    *,
    or_diverged: bool = False,
    points: Sequence[Point] | None = None,
) -> Iterator[tuple[list[Point], set[str], Callable[[Path], None]]]:
    """Lock and prepare a sweep's folder, and review its runs afterward.

    Args:
        sweep, out, board, publish: see :func:`run_sweep`.
        or_diverged: see :func:`is_point_finished`.
        points: the points to run, if they extend the sweep's grid.

    Yields:
        The arguments ``all_points``, ``ready`` and ``ended`` of :func:`run_points`.
    """
    all_points = [*(points or expand_sweep(sweep))]
    pin_user_code({point.name: point.scenario.to_dict() for point in all_points})
    with claim_folder(out, "sweep", several=True) as claim:
        stored = StoredDefaults(out)
        all_points = _keep_stored_defaults(all_points, stored, board)
        sweep = sweep.model_copy(update={"base": stored.apply_to_base(sweep.base)})
        renamed = match_renamed(all_points, sweep, out)
        all_points = [renamed.get(point.name, point) for point in all_points]
        ready = find_finished_points(all_points, out, or_diverged=or_diverged)
        warn_of_reuse(out)
        with claim.initializing():
            files = write_sweep_file(sweep, all_points, out, board.print_line)
        for file in files:
            publish(file)
        for point in renamed.values():
            relabel(out / point.name, point.scenario.label)

        def ended(folder: Path) -> None:
            claim.check_not_moved()
            if folder.is_dir():
                publish(folder)

        yield all_points, ready, ended
        review_points({point.name: point.scenario for point in all_points}, out, board)


def _keep_stored_defaults(points: Sequence[Point], stored: StoredDefaults, board: SweepObserver) -> list[Point]:
    """Return the points with the former defaults that the stored runs were started with, if any."""
    kept = []
    for point in points:
        overrides = stored.find_overrides(point.scenario, point.name)
        kept.append(replace(point, scenario=override(point.scenario, overrides)))
    for note in stored.describe():
        board.print_line(note)
    return kept


def run_points(
    all_points: Sequence[Point],
    ready: Collection[str],
    out: Path,
    carry_out: Launcher,
    board: SweepObserver,
    ended: Callable[[Path], None] = lambda folder: None,
) -> list[PointOutcome]:
    """Run the sweep points that have not finished yet. The caller must hold the lock on the sweep folder ``out``.

    Args:
        ready: the names of the finished points.
        ended: called with each point's folder before the next point starts.

    Returns:
        the outcome of each point, in order.
    """
    outcomes: dict[str, PointOutcome] = {}
    first_failed: dict[str, Point] = {}

    def note(outcome: PointOutcome) -> None:
        outcomes[outcome.point.name] = outcome
        point, text = outcome.point, str(outcome)
        if outcome.status == "failed" and (first := first_failed.setdefault(outcome.message, point)) is not point:
            text = f"failed: the same error as {_get_title(first)}"
        board.end(_get_title(point), 0 if outcome.status == "skipped" else point.scenario.steps, text)

    todo = [point for point in all_points if point.name not in ready]
    board.expect(len(all_points), sum(point.scenario.steps for point in todo))
    for point in all_points:
        if point.name in ready:
            note(PointOutcome(point, "skipped", read_summary(out / point.name)))
    try:
        for point, message in carry_out(todo, out, board):
            folder = out / point.name
            note(PointOutcome(point, "failed" if message else "done", read_summary(folder), message))
            ended(folder)
    except KeyboardInterrupt as error:
        saved = len(outcomes)
        for point in todo:
            if point.name not in outcomes and detect_folder_kind(out / point.name) == "run":
                ended(out / point.name)  # the interrupted point, which has finished or can be resumed
                saved += read_summary(out / point.name).get("status") == "done"
        details = f"{saved} of {len(all_points)} points are saved in {out}; repeat the command to run the rest"
        raise KeyboardInterrupt("\n".join(filter(None, [str(error) or "interrupted", details]))) from None
    return [outcomes[point.name] for point in all_points]


def _get_title(point: Point) -> str:
    """Return a point's name in progress output: its label if that identifies it, else its folder name."""
    return str(point.changes[LABEL]) if point.changes.keys() == {LABEL} else point.name


class Launcher(Protocol):
    """A function that runs sweep points in folders under ``out``.

    It yields ``(point, error message)`` as each point ends. The message is empty on success.
    """

    def __call__(self, todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]: ...


def make_sequential_launcher(run_point: PointFn) -> Launcher:
    """Return a function that runs sweep points sequentially in this process, by calling ``run_point`` for each."""

    def carry_out(todo: Sequence[Point], out: Path, board: SweepObserver) -> Iterator[tuple[Point, str]]:
        for point in todo:
            watch, message = board.begin(_get_title(point), point.scenario.steps), ""
            try:
                run_point(point.scenario, out / point.name, progress=watch)
            except Exception as error:  # a failed point is reported in the table and must not abort the others
                message = describe_error(error)
            yield point, message

    return carry_out


def run_or_resume_point(
    scenario: Scenario,
    folder: Path,
    run: RunFn,
    go_on: ResumeFn,
    *,
    progress: bool | RunObserver,
    ray_address: str | None = None,
    saved: Mapping[str, Any] | None = None,
    rule: EarlyStoppingRule | None = None,
) -> None:
    """Run one sweep point in ``folder``, resuming it if it is unfinished.

    Args:
        ray_address: the Ray cluster to attach to, for a point with the ``ray`` engine.
        saved: the scenario as stored in the folder, if its file paths differ from those of ``scenario``.

    Raises:
        InputError: if another run or other files have appeared in the folder since the sweep started.
    """
    progress = progress if rule is None else rule(scenario, progress)
    if is_vacant(folder):
        run(scenario, out=folder, progress=progress, ray_address=ray_address)
        return
    with lock_folder(folder):
        if not is_point_finished(folder, scenario.to_dict() if saved is None else saved):
            go_on(folder, scenario, progress=progress, ray_address=ray_address)


def review_points(scenarios: Mapping[str, Scenario], out: Path, board: SweepObserver) -> None:
    """Warn if a workload did not repeat its initial weights, and about settings that no run used.

    Args:
        scenarios: each point's scenario by its folder under ``out``.
    """
    unused = {}
    environments = {}
    for name, scenario in scenarios.items():
        try:
            environment = read_json(out / name / "environment.json", Environment)
        except InputError:  # the point failed before it started
            continue
        environments[name] = environment
        unused[name] = scenario, [*filter(parse_unused_key, environment.get("notes") or ())]
    if mixed := join_first([*_iter_other_starts(scenarios, environments)], 4):
        board.print_line(
            f"warning: runs with one seed started from different weights ({mixed}), which affects their losses; "
            "expected a model function that draws from torch's generator, and files that do not change during a sweep"
        )
    for name, shown in zip(unused, drop_shared_notes(list(unused.values())), strict=True):
        for note in shown:
            board.warn_once(name, note)


def _iter_other_starts(
    scenarios: Mapping[str, Scenario], environments: Mapping[str, Mapping[str, Any]]
) -> Iterator[str]:
    """Yield the pairs of runs with one workload and seed that have other initial weights."""
    first: dict[str, tuple[str, StartState]] = {}
    for name, environment in environments.items():
        if (own := StartState.from_environment(environment)) is None:
            continue
        plain = scenarios[name].to_dict()
        # A schedule may adapt the model.
        key = repr([plain.get(key) for key in ("workload", "seed", "dtype", "schedule", "mesh")])
        other_name, other = first.setdefault(key, (name, own))
        if own.list_changed(other):
            yield f"{other_name} and {name}"
