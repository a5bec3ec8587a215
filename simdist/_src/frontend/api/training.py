"""Python equivalents of ``simdist run``, ``simdist resume`` and ``simdist sweep``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Literal, TypeAlias

from torch import Tensor

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.files.import_trust import block_bundled_imports
from simdist._src.base.files.remote import is_url
from simdist._src.base.machine.signals import handle_signals
from simdist._src.base.machine.terminal import print_notice
from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import reject_during_import
from simdist._src.frontend.api.results import Run, Study
from simdist._src.runs.callbacks import OnStep, RunCallbacks
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.progress import Progress
from simdist._src.runs.reruns import warn_of_rerun
from simdist._src.runs.retime.grids import check_retiming, count_networks, retime_trained
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.launch_loading import load_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.scenario.loading import load, load_scenario
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.site_specs import Cluster
from simdist._src.runs.storage.output_folder import create_unique_folder
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.runs.storage.schemas import read_yaml
from simdist._src.runs.sweep.progress import SweepProgress
from simdist._src.runs.user_state import preserve_user_state

#: The path of a folder or file.
StrPath: TypeAlias = str | Path


def run(
    scenario: Scenario | StrPath,
    out: StrPath | None = None,
    *,
    steps: int | None = None,
    settings: Mapping[str, Any] | None = None,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    retime: Mapping[str, Iterable[Any]] | None = None,
    on_step: OnStep | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Run:
    """Train a scenario once, counting the bytes sent and simulating the time taken.

    Ctrl-C, SIGTERM or a notebook's stop button finishes the current step, saves the run and raises
    ``KeyboardInterrupt``, even in the last step. :func:`resume` continues the run.

    Args:
        scenario: a scenario, or the path of a Python file that defines ``scenario()``, a YAML file or a run folder.
            The folder of a launched script repeats that launch, without ``steps`` and ``on_step``.
        out: a new folder for the results. Defaults to ``runs/NAME``, with a numeric suffix if that exists, so that a
            notebook cell can be rerun.
        steps: overrides the scenario's number of steps.
        settings: overrides by dotted key, such as ``{"optimizer.lr": 0.01, "seed": 1}``.
        sites, gpus_per_site, link, cluster: the sites that the workers fill in order, as for :func:`simdist.plan`. The
            mesh stays as it is.
        retime: dotted timing keys and the values at which to retime the finished run, for its plots and reports.
        on_step: callback that receives each row of ``steps.parquet`` after its step. It can return True to stop the
            run, a dict of numbers to add as columns, or a pair of both. It does not affect the numerical results.
        track: experiment trackers to log to: ``"tensorboard"``, ``"wandb"``, ``"mlflow"``, ``"trackio"``, or a list of
            these (docs/run_folder.md). A tracker failure prints a warning and does not affect the run.
        progress: whether to show a progress bar.
        ray_address: address of the Ray cluster to attach to when the engine is ``ray``.
        trust: whether to run code that is stored in the folder of a saved scenario (SECURITY.md).

    Raises:
        InputError: if the scenario or an override is invalid. Nothing has run in that case.
        RunError: if the run fails. The results recorded so far remain in its folder.
    """
    changes = {**(settings or {}), **({} if steps is None else {"steps": steps})}
    placement = SiteOptions.parse(sites, gpus_per_site, link, cluster)
    networks = normalize_grid(retime or {}, "retime")
    models: list[dict[str, Tensor] | InputError] = []
    with api_call_context("run", scenario, [changes, networks], trust):
        if not isinstance(scenario, Scenario) and (launch := load_launch(scenario, {})) is not None:
            for name, value in (("steps", steps), ("on_step", on_step)):
                if value is not None:
                    raise InputError(
                        f"{name}: got {value!r} for a launched script, which runs its own loop; expected None"
                    )
            launch = placement.place(launch, changes)
            count_networks([launch], networks)
            folder = _repeat_launch(scenario, launch, to_output_folder(out), ray_address, track, trust)
        else:
            if not isinstance(scenario, Scenario):
                scenario = load_scenario(str(scenario))
            resolved = placement.place(scenario, changes)
            check_retiming(resolved, networks)
            from simdist._src.runs import runner

            with Progress(resolved.name, resolved.steps, progress) as bar:
                hooks = RunCallbacks(on_step, models.append, track)
                folder = runner.run(resolved, to_output_folder(out), bar, ray_address, hooks)
        if networks:
            from simdist._src.runs.retime.runner import retime_run

            retime_run(folder, networks)
    return Run(read_run(folder), next(iter(models), None), asked=True, retime=networks)


def _repeat_launch(
    source: StrPath,
    settings: LaunchSettings,
    out: Path | None,
    ray_address: str | None,
    track: str | Sequence[str],
    trust: bool,
) -> Path:
    from simdist._src.extras.launcher.driver.execution import launch_script
    from simdist._src.runs.relaunch import prepare_relaunch
    from simdist._src.runs.tracking.exporter import Exporter

    settings = prepare_relaunch(source, settings, trust, print_notice)
    export = Exporter(track, lambda run, warning: print_notice(warning))
    folder = launch_script(settings, out, ray_address=ray_address, log=print_notice)
    export(folder)
    return folder


def resume(
    run: Run | StrPath,
    *,
    steps: int | None = None,
    settings: Mapping[str, Any] | None = None,
    on_step: OnStep | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Run:
    """Resume an interrupted, stopped or failed run, or extend a finished one.

    On the same mesh and kind of processor, the result is bitwise identical to an uninterrupted run.

    Args:
        run: the run or its folder.
        steps: the new total number of steps.
        settings: overrides by dotted key. Only keys that do not affect the completed steps are allowed: execution
            settings (``engine``, ``checkpoint``) and timing settings (``network``, ``compute``, ``overlap``).
            ``mesh``, ``workload.batch`` and ``accumulate`` may also change if the global batch size stays the same.
        on_step, track, progress, ray_address, trust: see :func:`run`.

    Raises:
        InputError: if the folder contains no run, another key is overridden, or the training data has changed.
        RunError: if the run fails again.
    """
    folder = run.folder if isinstance(run, Run) else Path(run)
    changes = {**(settings or {}), **({} if steps is None else {"steps": steps})}
    with api_call_context("resume", folder, changes, trust):
        from simdist._src.runs.resume import resume as resume_run

        models: list[dict[str, Tensor] | InputError] = []
        total_steps = steps or read_yaml(folder / "scenario.yaml").get("steps", 1)
        with Progress(folder.name, total_steps, progress) as bar:
            resumed = resume_run(folder, changes, bar, ray_address, hooks=RunCallbacks(on_step, models.append, track))
    if isinstance(run, Run) and not resumed:
        return run
    return Run(read_run(folder), next(iter(models), None), asked=True)


def sweep(
    scenario: Scenario | Sweep | StrPath,
    over: Mapping[str, Iterable[Any]] | None = None,
    out: StrPath | None = None,
    *,
    # The values are mappings, but mypy infers dict[str, object] for a typical argument.
    methods: Mapping[str, Any] | None = None,
    global_batch: int | None = None,
    budgets: Sequence[float] | Literal["auto"] | None = None,
    settings: Mapping[str, Any] | None = None,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    retime: Mapping[str, Iterable[Any]] | None = None,
    parallel: int | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Study:
    """Train every combination of the given values, each in its own folder.

    ``simdist.sweep(scenario, over={"optimizer.lr": [0.01, 0.02], "seed": range(3)})``

    Args:
        scenario: the base scenario, a sweep, or the path of either.
        over: dotted keys and the values to train with.
        out: folder for the results. Finished runs in it are skipped, so repeating the call resumes the sweep. Defaults
            to a new ``runs/NAME``, with a numeric suffix if that exists. If it holds another sweep, that sweep is kept
            and a warning is issued.
        methods: the methods to compare. Maps the label used in tables and figures to that method's overrides.
        global_batch: the examples per step of all workers together, which then determines ``workload.batch``.
        budgets: token budgets, as in :class:`simdist.StudySettings`, so that only finished runs are compared.
        settings: overrides by dotted key that apply to all runs.
        parallel: maximum number of concurrent runs, executed as Ray tasks. Defaults to one, or to the capacity of a
            cluster.
        track: experiment trackers that receive each finished run. See :func:`run`.
        progress: whether to show progress.
        sites, gpus_per_site, link, cluster, retime, ray_address, trust: see :func:`run`.

    Returns:
        The runs in the order of the combinations. Diverged runs are included, with the status ``diverged``.

    Raises:
        InputError: if a combination is invalid or its folder contains other results. Nothing has run in that case.
        RunError: if any run fails before it records a step. The other runs remain in the folder.
    """
    changes, values = dict(settings or {}), normalize_grid(over or {})
    placement = SiteOptions.parse(sites, gpus_per_site, link, cluster)
    networks = normalize_grid(retime or {}, "retime")
    with api_call_context("sweep", scenario, [changes, values, networks, methods or {}], trust):
        base = scenario if isinstance(scenario, Scenario | Sweep) else load(str(scenario), prefer="sweep")
        if isinstance(base, Scenario):
            base = Sweep(base=base, name=f"{base.name}-sweep")
        if methods:
            base = validate_settings(Sweep, {**dict(base), "methods": methods})
        for key, value in (("global_batch", global_batch), ("budgets", budgets)):
            if value is not None:
                base = validate_settings(Sweep, {**dict(base), key: value})
        resolved = placement.place_sweep(base, changes, values)
        if not resolved.over and not resolved.methods:
            raise InputError("got nothing to vary; expected over={KEY: [VALUE, ...]}, or methods={NAME: {KEY: VALUE}}")
        from simdist._src.extras.studies.budgets import train_sweep
        from simdist._src.runs.sweep.failures import format_failures
        from simdist._src.runs.sweep.launcher import open_launcher
        from simdist._src.runs.sweep.runner import expand_sweep
        from simdist._src.runs.tracking.exporter import Exporter

        scenarios = [point.scenario for point in expand_sweep(resolved)]
        count_networks(scenarios, networks)
        with (
            choose_output_folder(out, resolved.name) as folder,
            open_launcher(scenarios, parallel=parallel, ray_address=ray_address) as carry_out,
            open_progress_board(progress) as board,
        ):
            outcomes = train_sweep(resolved, folder, carry_out, board=board, publish=Exporter(track, board.warn_once))
            if networks:
                runs = {
                    folder / outcome.point.name: outcome.point.scenario
                    for outcome in outcomes
                    if outcome.status != "failed"
                }
                for note in retime_trained(runs, networks):
                    board.print_line(note)
    if failed := [outcome for outcome in outcomes if not outcome.summary.get("steps")]:
        details = format_failures(failed)
        raise RunError(
            f"{len(failed)} of {len(outcomes)} runs failed; repeat the call with out={str(folder)!r} to retry them, "
            f"or load the others with simdist.load({str(folder)!r}):\n{details}"
        )
    return Study([Run(read_run(folder / outcome.point.name), asked=True, retime=networks) for outcome in outcomes])


def normalize_grid(over: Mapping[str, Iterable[Any]], argument: str = "over") -> dict[str, list[Any]]:
    """Convert the values of each swept key to a list.

    Raises:
        InputError: if a key has a single value. Strings, mappings and settings are iterable but count as single values.
    """
    for key, given in over.items():
        if isinstance(given, str | Mapping | Settings) or not isinstance(given, Iterable):
            raise InputError(f"{argument}: got {given!r} for {key!r}; expected a list of values, such as [{given!r}]")
    return {key: list(given) for key, given in over.items()}


@contextmanager
def api_call_context(what: str, source: object, asked: Any, trust: bool) -> Iterator[None]:
    """Wrap an API call: restrict untrusted imports and handle signals as the CLI does, and restore state."""
    reject_during_import(f"simdist.{what}()")
    imports = block_bundled_imports(source, asked, trust) if isinstance(source, str | Path) else nullcontext()
    with handle_signals(), imports, preserve_user_state():
        # A resumed run reports a changed numerics revision itself.
        if isinstance(source, str | Path) and what != "resume":
            warn_of_rerun(source)
        yield


def open_progress_board(progress: bool) -> AbstractContextManager[SweepObserver]:
    """Return a context manager for a multi-run progress display, which is silent if ``progress`` is False."""
    return SweepProgress() if progress else nullcontext(SweepObserver())


@contextmanager
def choose_output_folder(out: StrPath | None, name: str) -> Iterator[Path]:
    """Yield ``out``, or a new ``runs/NAME``. An interruption then names it, since a repeated call would not find it."""
    folder = to_output_folder(out) or create_unique_folder(Path("runs") / name)
    try:
        yield folder
    except KeyboardInterrupt as error:
        if out is not None:
            raise
        raise KeyboardInterrupt(f"{str(error) or 'interrupted'}\nto resume, pass out={str(folder)!r}") from None


def to_output_folder(out: StrPath | None) -> Path | None:
    """Convert the ``out`` argument to a local path.

    Raises:
        InputError: if ``out`` is a URL.
    """
    if out is not None and is_url(str(out)):
        raise InputError(
            f"out: got {str(out)!r}, a URL; expected a local folder. To write to a URL, use `simdist run --out URL`"
        )
    return None if out is None else Path(out)
