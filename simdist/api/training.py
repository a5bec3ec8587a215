"""Training from Python: what ``simdist run``, ``resume`` and ``sweep`` do, with objects for what comes of it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from simdist.api.results import Run, Study
from simdist.compat.reruns import warn_of_rerun
from simdist.errors import InputError, RunError
from simdist.files.import_trust import running_from
from simdist.files.remote import is_url
from simdist.machine.signals import begin_anew
from simdist.registry import refuse_in_imports
from simdist.results.io.output_folder import new_folder
from simdist.results.io.run_reader import read_run
from simdist.results.io.schemas import read_yaml
from simdist.results.progress import Progress
from simdist.runs.callbacks import Hooks, OnStep
from simdist.runs.observers import Board
from simdist.runs.sweep.progress import LiveBoard
from simdist.scenario import Scenario, Sweep
from simdist.scenario.loading import load, load_scenario, override, varied
from simdist.scenario.validation_errors import checked
from simdist.settings import Settings

if TYPE_CHECKING:
    from torch import Tensor

#: a folder, or a file
Place: TypeAlias = str | Path


def run(
    scenario: Scenario | Place,
    out: Place | None = None,
    *,
    steps: int | None = None,
    settings: Mapping[str, Any] | None = None,
    on_step: OnStep | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Run:
    """Train once: real values, counted bytes, simulated seconds.

    Ctrl-C, or a notebook's stop button, ends the run after the step under way and saves it: :func:`resume` goes on.

    Args:
        scenario: what to run; or the path of a Python file with ``scenario()``, of a YAML file, or of a run folder.
        out: a new folder for the results; None: ``runs/NAME``, with a number where that exists, so that a notebook's
            cell may be run again.
        steps: in place of the scenario's.
        settings: dotted keys to values that replace the scenario's, such as ``{"optimizer.lr": 0.01, "seed": 1}``.
        on_step: called with each row of ``steps.parquet`` after its step. It may return True, to end the run there; a
            dictionary of numbers, which become columns of that table; or a pair of both. The bits are the same with it.
        track: tools in which to watch it: ``"tensorboard"``, ``"wandb"``, ``"mlflow"``, ``"trackio"`` or several
            (docs/tracking.md). One that fails is told, and changes nothing.
        progress: whether a bar is shown.
        ray_address: of a Ray cluster to attach to, for engine ``ray``.
        trust: run the code that a saved scenario names in its own folder (SECURITY.md).

    Raises:
        InputError: for whatever is wrong with the scenario or the settings; nothing was run.
        RunError: when the run failed; what it recorded so far is in its folder.
    """
    changes = {**(settings or {}), **({} if steps is None else {"steps": steps})}
    with working("run", scenario, changes, trust):
        found = scenario if isinstance(scenario, Scenario) else load_scenario(str(scenario))
        wanted = override(found, changes)
        from simdist.runs import runner

        ended: dict[str, Tensor] = {}
        with Progress(wanted.name, wanted.steps, progress) as bar:
            folder = runner.run(
                wanted, folder_of(out), bar, ray_address=ray_address, hooks=Hooks(on_step, ended.update, track)
            )
    return Run(read_run(folder), ended or None, asked=True)


def resume(
    run: Run | Place,
    *,
    steps: int | None = None,
    settings: Mapping[str, Any] | None = None,
    on_step: OnStep | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Run:
    """Go on with a run that was interrupted, stopped or has failed, or that shall go further: to the same bits.

    Args:
        run: the run, or its folder.
        steps: how many there shall be in all.
        settings: dotted keys to values, of what the steps so far do not depend on: how the run is carried out
            (``engine``, ``checkpoint``), and what decides seconds (``network``, ``compute``, ``overlap``).
        on_step, track, progress, ray_address, trust: see :func:`run`.

    Raises:
        InputError: for a folder that holds no run, other keys, or data that have changed.
        RunError: when the run failed again.
    """
    folder = run.folder if isinstance(run, Run) else Path(run)
    changes = {**(settings or {}), **({} if steps is None else {"steps": steps})}
    with working("resume", folder, changes, trust):
        from simdist.runs.resume import resume as resume_run

        ended: dict[str, Tensor] = {}
        last = steps or read_yaml(folder / "scenario.yaml").get("steps", 1)
        with Progress(folder.name, last, progress) as bar:
            went_on = resume_run(folder, changes, bar, ray_address, hooks=Hooks(on_step, ended.update, track))
    if isinstance(run, Run) and not went_on:
        return run
    return Run(read_run(folder), ended or None, asked=True)


def sweep(
    scenario: Scenario | Sweep | Place,
    over: Mapping[str, Iterable[Any]] | None = None,
    out: Place | None = None,
    *,
    methods: Mapping[str, Any] | None = None,  # of mappings: what a variable holds is dict[str, object] to mypy
    settings: Mapping[str, Any] | None = None,
    parallel: int | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Study:
    """Run every combination of some values, each in its own folder.

    ``simdist.sweep(scenario, over={"optimizer.lr": [0.01, 0.02], "seed": range(3)})``

    Args:
        scenario: what is varied; or a sweep, or the path of either.
        over: dotted keys to the values that they take.
        out: a folder for the results. Runs that are finished there are skipped, so that a sweep can be taken up again.
            None: a new ``runs/NAME``, with a number where that exists.
        methods: what is compared, by its name in tables and figures: dotted keys to values that belong together.
        settings: dotted keys to one value each, for all runs.
        parallel: at most so many runs at a time, as Ray tasks; None: one, or on a cluster as many as it has room for.
        track: tools that get each run as it ends; see :func:`run`.
        progress: whether runs are told as they end.
        ray_address, trust: see :func:`run`.

    Returns:
        the runs, in the order of the combinations. One that diverged is a result, too: ``summary`` says ``diverged``.

    Raises:
        InputError: for a combination that is no valid scenario, or a folder that holds something else; nothing was run.
        RunError: naming the runs that failed before they recorded anything; the others are in the folder.
    """
    changes, values = dict(settings or {}), values_of(over or {})
    with working("sweep", scenario, [changes, values, methods or {}], trust):
        found = scenario if isinstance(scenario, Scenario | Sweep) else load(str(scenario), prefer="sweep")
        if isinstance(found, Scenario):
            found = Sweep(base=found, name=f"{found.name}-sweep")
        if methods:
            found = checked(Sweep, {**dict(found), "methods": methods})
        wanted = varied(found, changes, values)
        if not wanted.over and not wanted.methods:
            raise InputError("got nothing to vary; expected over={KEY: [VALUE, ...]}, or methods={NAME: {KEY: VALUE}}")
        from simdist.runs.sweep.runner import points, run_sweep
        from simdist.runs.sweep.launcher import carrying_out
        from simdist.tracking.exporter import Exporter

        folder = folder_of(out) or new_folder(Path("runs") / wanted.name)
        scenarios = [point.scenario for point in points(wanted)]
        with (
            carrying_out(scenarios, parallel=parallel, ray_address=ray_address) as carry_out,
            shown(progress) as board,
        ):
            outcomes = run_sweep(wanted, folder, carry_out, board=board, publish=Exporter(track, board.news))
    if failed := [outcome for outcome in outcomes if not outcome.summary.get("steps")]:
        named = "\n".join(f"  {outcome.point.name}: {outcome.message}" for outcome in failed)
        raise RunError(
            f"{len(failed)} of {len(outcomes)} runs failed; the same call with out={str(folder)!r} tries them again, "
            f"and simdist.load({str(folder)!r}) has the others:\n{named}"
        )
    return Study([Run(read_run(folder / outcome.point.name), asked=True) for outcome in outcomes])


def values_of(over: Mapping[str, Iterable[Any]]) -> dict[str, list[Any]]:
    """Return the values of each key as a list.

    Raises:
        InputError: for a key with one value in place of several: a text would fall into letters, settings into keys.
    """
    for key, given in over.items():
        if isinstance(given, str | Mapping | Settings) or not isinstance(given, Iterable):
            raise InputError(f"over: got {given!r} for {key!r}; expected a list of values, such as [{given!r}]")
    return {key: list(given) for key, given in over.items()}


@contextmanager
def working(what: str, source: object, asked: Any, trust: bool) -> Iterator[None]:
    """Let code in as the command line does, and hear Ctrl-C as if it were the first."""
    refuse_in_imports(f"simdist.{what}()")
    begin_anew()
    with running_from(source, asked, trust) if isinstance(source, str | Path) else nullcontext():
        if isinstance(source, str | Path) and what != "resume":  # a resumed run reports its own change of revision
            warn_of_rerun(source)
        yield


def shown(progress: bool) -> AbstractContextManager[Board]:
    """Return who tells how several runs go, or nobody."""
    return LiveBoard() if progress else nullcontext(Board())


def folder_of(out: Place | None) -> Path | None:
    """Return a folder for results.

    Raises:
        InputError: for a URL.
    """
    if out is not None and is_url(str(out)):
        raise InputError(
            f"out: got {str(out)!r}, a URL; expected a folder of this machine: `simdist run --out URL` writes there"
        )
    return None if out is None else Path(out)
