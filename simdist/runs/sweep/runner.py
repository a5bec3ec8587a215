"""Sweeps: every combination of some values, one run folder each, finished ones skipped."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Protocol

from simdist.compat.reruns import warn_of_reuse
from simdist.compat.resumed_inputs import align_point
from simdist.compat.stored_scenarios import align_scenario
from simdist.credentials import redact_data
from simdist.errors import InputError, SimdistError
from simdist.files.yaml_io import dump
from simdist.results.config_diff import as_named
from simdist.results.io.atomic import aside
from simdist.results.io.output_folder import claimed, held, kind_of, vacant
from simdist.results.io.schemas import Environment, Summary, read_json, read_yaml, sha256_of
from simdist.runs.code_hash import own_code
from simdist.runs.observers import Board, Watch
from simdist.runs.resume_validation import HOW
from simdist.runs.sweep import grid as combinations
from simdist.runs.sweep.naming import LABEL
from simdist.scenario import Scenario, Sweep
from simdist.scenario.validation_errors import checked
from simdist.units import format_time

#: a combination of a sweep
Point = combinations.Point[Scenario]


class Runner(Protocol):
    """What carries out one point: :func:`simdist.runs.runner.run`."""

    def __call__(self, scenario: Scenario, *, out: Path, progress: bool | Watch, ray_address: str | None) -> Path: ...


class GoOn(Protocol):
    """What goes on with an unfinished point, in a folder that is held: :func:`simdist.runs.resume.go_on`."""

    def __call__(
        self, folder: Path, scenario: Scenario, *, progress: bool | Watch, ray_address: str | None
    ) -> bool: ...


class Rule(Protocol):
    """Says when a run is not worth going on with: stands between the run and who hears how it goes."""

    def __call__(self, scenario: Scenario, progress: bool | Watch) -> Watch: ...


@dataclass(frozen=True)
class Outcome:
    """What became of a point; ``summary`` is that of its run folder, ``message`` says what failed."""

    point: Point
    status: Literal["done", "skipped", "failed"]
    summary: dict[str, Any] = field(default_factory=dict)
    message: str = ""

    def __str__(self) -> str:
        if self.status != "done":
            return {"skipped": "finished before, skipped", "failed": f"failed: {self.message}"}[self.status]
        loss, seconds = self.summary.get("final_val_loss"), self.summary.get("wall_seconds")
        told = [f"val loss {loss:.4f}"] if loss is not None else []
        return ", ".join(["done", *told, *([f"{format_time(seconds)} wall"] if seconds is not None else [])])


def points(sweep: Sweep) -> list[Point]:
    """Return every combination in order, the last key varying fastest.

    Raises:
        InputError: when a combination is not a valid scenario, naming the combination.
    """
    return combinations.combined(sweep.base, sweep.over, sweep.fixed, sweep.methods)


def read_summary(folder: Path) -> dict[str, Any]:
    """Return a run folder's ``summary.json``; empty when there is none or it is broken."""
    try:
        return read_json(folder / "summary.json", Summary)
    except InputError:
        return {}


def finished(folder: Path, wanted: Mapping[str, Any], *, or_diverged: bool = False) -> bool:
    """Return whether a point's folder holds its finished run; else the point can be run there, or gone on with.

    Args:
        wanted: the point's scenario, as plain data.
        or_diverged: that is an end, too, as it comes to the same whenever it is tried.

    Raises:
        InputError: when the folder holds anything else, which nobody may touch.
    """
    if vacant(folder):
        return _own(folder)
    if (kind := kind_of(folder)) != "run":
        what = f"a {kind}" if kind else "something that simdist did not make"
        raise InputError(f"--out: got {str(folder)!r}, which holds {what}; expected a run of this sweep, or nothing")
    summary = read_summary(folder)
    done = summary.get("status") == "done" and summary.get("steps", wanted["steps"]) >= wanted["steps"]
    done = done or (or_diverged and summary.get("status") == "diverged")
    if unlike := unlike_saved(folder, wanted):
        raise InputError(
            f"--out: got {str(folder)!r}, which holds {'the finished' if done else 'an unfinished'} run of another "
            f"scenario ({unlike}); expected a new folder: choose another --out, or delete this one: "
            f"rm -r {shlex.quote(str(folder))}"
        )
    return done or _own(folder)


def _own(folder: Path) -> Literal[False]:
    """Return that a point's folder holds no finished run.

    Raises:
        InputError: when it is a link, through which nothing is written: that run may be somebody else's.
    """
    if folder.is_symlink():
        raise InputError(
            f"--out: got {str(folder)!r}, which is a link to {str(folder.resolve())!r}, where no finished run is; "
            "expected a folder, or a link to a finished run"
        )
    return False


def unlike_saved(folder: Path, wanted: Mapping[str, Any], free: Collection[str] = ()) -> str:
    """Say what makes a folder's run another one than a scenario's; how it is carried out does not.

    Args:
        free: keys, or whole sections, that may differ.
    """
    try:
        saved = read_yaml(folder / "scenario.yaml")
        environment = read_json(folder / "environment.json", Environment)
    except InputError as error:
        return str(error)
    noted, code = environment.get("scenario_sha256"), environment.get("own_code", {})
    was, now = as_named(align_point(folder, saved, wanted), free), as_named(wanted, free)
    # keys that a file lacks as it was written came later than the version that wrote it
    keys = was if noted in (None, sha256_of(saved)) else dict.fromkeys([*was, *now])
    # A section that was null or empty has no keys in the saved scenario, so setting it would go unnoticed.
    enabled = [key for key in now if key not in keys and _is_in_unset_section(saved, key)]
    found = [
        f"{key} {was.get(key)!r}, now {now.get(key)!r}"
        for key in (*keys, *enabled)
        if was.get(key) != now.get(key) and not any(f"{key}.".startswith(f"{one}.") for one in (*HOW, *free))
    ]
    found += [f"the code of {name} has changed" for name, sha in own_code(wanted).items() if code.get(name, sha) != sha]
    if not found and keys is not was:
        return "its scenario.yaml was changed, or is another run's: environment.json has another scenario_sha256"
    return "; ".join(found)


def _is_in_unset_section(saved: Mapping[Any, Any], key: str) -> bool:
    section, _, rest = key.partition(".")
    if not rest or section not in saved:
        return False
    value = saved[section]
    return not value or (isinstance(value, Mapping) and _is_in_unset_section(value, rest))


def match_renamed(wanted: Sequence[Point], sweep: Sweep, out: Path) -> dict[str, Point]:
    """Find the runs of methods whose label has changed, so that they are neither retrained nor reported twice.

    Returns:
        each renamed point, keyed by its default folder name, with the name of its existing folder.
    """
    missing = [point for point in wanted if LABEL in point.changes and vacant(out / point.name)]
    # Execution settings identify a run only if the sweep varies them.
    varied = {key.partition(".")[0] for keys in (sweep.over, *sweep.methods.values()) for key in keys}
    ignored = {*HOW} - varied | {LABEL}
    taken, labels = {point.name for point in wanted}, {point.scenario.label for point in wanted}
    renamed: dict[str, Point] = {}
    for folder in sorted(file.parent for file in out.glob("[!.]*/scenario.yaml")):
        if folder.name in taken or folder.is_symlink() or kind_of(folder) != "run":
            continue
        for point in missing:
            settings = point.scenario.to_dict()
            if point.name in renamed or unlike_saved(folder, settings):
                continue
            saved = read_yaml(folder / "scenario.yaml")
            if saved.get(LABEL) in labels - {point.scenario.label}:
                continue
            # unlike_saved() skips keys that the file lacks, which may be all that distinguishes two methods.
            shared = {key: settings[key] for key in ignored & settings.keys()}
            with suppress(InputError):
                stored = checked(Scenario, {**align_scenario(saved, settings), **shared}).to_dict()
                if redact_data(stored) == redact_data(settings):
                    renamed[point.name] = replace(point, name=folder.name)
                    break
    return renamed


def relabel(folder: Path, label: str | None) -> None:
    """Change the label of a saved run. The scenario hash excludes it, so the run can still be retimed and resumed."""
    file = folder / "scenario.yaml"
    saved = read_yaml(file)
    if saved.get(LABEL) != label:
        with held(folder), aside(file) as draft:
            draft.write_text(dump({**saved, LABEL: label}), encoding="utf-8")


def run_sweep(
    sweep: Sweep,
    out: Path,
    carry_out: CarryOut,
    *,
    board: Board | None = None,
    publish: Callable[[Path], None] = lambda path: None,
    or_diverged: bool = False,
) -> list[Outcome]:
    """Run what is not finished yet, each point in its own folder under ``out``; a failed point does not stop the rest.

    Args:
        sweep: the points; all are checked before the first one starts.
        out: a new folder, or that of a sweep to go on with.
        carry_out: runs points, one after the other (:func:`one_by_one`) or at once (:mod:`simdist.runs.sweep.parallel`).
        board: hears how they go.
        publish: called with what is complete: ``sweep.yaml``, and the folder of each point that was run.
        or_diverged: see :func:`finished`.

    Returns:
        what became of each point, in order.

    Raises:
        InputError: for a bad combination, or a folder that holds something else.
    """
    board = board or Board()
    everything = combinations.in_place(points(sweep), out)
    with claimed(out, "sweep", several=True) as claim:
        renamed = match_renamed(everything, sweep, out)
        everything = [renamed.get(point.name, point) for point in everything]
        ready = {
            point.name
            for point in everything
            if finished(out / point.name, point.scenario.to_dict(), or_diverged=or_diverged)
        }
        warn_of_reuse(out)
        with claim.beginning(), aside(out / "sweep.yaml") as draft:
            draft.write_text(sweep.to_yaml(), encoding="utf-8")
        publish(out / "sweep.yaml")
        for point in renamed.values():
            relabel(out / point.name, point.scenario.label)

        def ended(folder: Path) -> None:
            claim.check_place()
            if folder.is_dir():
                publish(folder)

        outcomes = run_points(everything, ready, out, carry_out, board, ended)
        _warn_of_mixed_data(everything, out, board.say)
        return outcomes


def run_points(
    everything: Sequence[Point],
    ready: Collection[str],
    out: Path,
    carry_out: CarryOut,
    board: Board,
    ended: Callable[[Path], None] = lambda folder: None,
) -> list[Outcome]:
    """Run the points that are not ready, in a folder that is held.

    Args:
        ready: names of points with nothing left to do.
        ended: called with the folder of each point before the next one begins.

    Returns:
        what became of each point, in order.
    """
    outcomes: dict[str, Outcome] = {}

    def note(outcome: Outcome) -> None:
        outcomes[outcome.point.name] = outcome
        point = outcome.point
        board.end(_get_title(point), 0 if outcome.status == "skipped" else point.scenario.steps, str(outcome))

    todo = [point for point in everything if point.name not in ready]
    board.expect(len(everything), sum(point.scenario.steps for point in todo))
    for point in everything:
        if point.name in ready:
            note(Outcome(point, "skipped", read_summary(out / point.name)))
    try:
        for point, message in carry_out(todo, out, board):
            folder = out / point.name
            note(Outcome(point, "failed" if message else "done", read_summary(folder), message))
            ended(folder)
    except KeyboardInterrupt as error:
        for point in todo:
            if point.name not in outcomes and kind_of(out / point.name) == "run":
                ended(out / point.name)  # the one that was under way: it can be resumed
        kept = f"{len(outcomes)} of {len(everything)} points are in {out}; the same command runs the others"
        raise KeyboardInterrupt("\n".join(filter(None, [str(error) or "interrupted", kept]))) from None
    return [outcomes[point.name] for point in everything]


def _get_title(point: Point) -> str:
    """Return a point's name in progress output: its label if that identifies it, else its folder name."""
    return str(point.changes[LABEL]) if point.changes.keys() == {LABEL} else point.name


def _warn_of_mixed_data(everything: Sequence[Point], out: Path, say: Callable[[str], None]) -> None:
    """Tell where points that should have the same data have not: these were changed since some were trained."""
    data: dict[str, dict[str, str]] = {}
    for point in everything:
        try:
            found = read_json(out / point.name / "environment.json", Environment).get("data_sha256")
        except InputError:  # a point that failed before it began
            continue
        data.setdefault(repr(point.scenario.to_dict()["workload"]), {}).setdefault(str(found), point.name)
    if mixed := ", ".join(name for names in data.values() if len(names) > 1 for name in names.values()):
        say(f"warning: the data have changed between points ({mixed}): their losses do not compare")


class CarryOut(Protocol):
    """Runs points, each into its own folder under ``out``; yields each with what went wrong, or nothing, as it ends."""

    def __call__(self, todo: Sequence[Point], out: Path, board: Board) -> Iterator[tuple[Point, str]]: ...


def one_by_one(run: Runner, go_on: GoOn, rule: Rule | None = None) -> CarryOut:
    """Run points one after the other in this process.

    Args:
        run: carries out one point.
        go_on: goes on with one that an earlier try left unfinished.
        rule: may end a point early.
    """

    def carry_out(todo: Sequence[Point], out: Path, board: Board) -> Iterator[tuple[Point, str]]:
        for point in todo:
            watch, message = board.begin(_get_title(point), point.scenario.steps), ""
            try:
                fill(point.scenario, out / point.name, run, go_on, progress=watch, rule=rule)
            except Exception as error:  # one bad point must not cost a night's other results: the table names it
                message = message_of(error)
            yield point, message

    return carry_out


def fill(
    scenario: Scenario,
    folder: Path,
    run: Runner,
    go_on: GoOn,
    *,
    progress: bool | Watch,
    ray_address: str | None = None,
    saved: Mapping[str, Any] | None = None,
    rule: Rule | None = None,
) -> None:
    """Carry out a point: from the start, or from where it was left.

    Args:
        ray_address: a Ray cluster to attach to, for a point with engine ``ray``.
        saved: the scenario as the folder has it, where files have other paths there.

    Raises:
        InputError: when the folder holds anything else. It did not when the sweep began, which may be hours ago.
    """
    progress = progress if rule is None else rule(scenario, progress)
    if vacant(folder):
        run(scenario, out=folder, progress=progress, ray_address=ray_address)
        return
    with held(folder):
        if not finished(folder, scenario.to_dict() if saved is None else saved):
            go_on(folder, scenario, progress=progress, ray_address=ray_address)


def message_of(error: Exception) -> str:
    """Return what went wrong with a point, for people."""
    return str(error) if isinstance(error, SimdistError) else f"{type(error).__name__}: {error}"
