"""Python equivalents of ``simdist tune`` and ``simdist study``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.extras.studies.loading import apply_quick_overrides, find_study_folder, load_study
from simdist._src.extras.studies.overrides import override_study
from simdist._src.extras.studies.settings import StudySettings, TuningSettings
from simdist._src.frontend.api.dataframes import frame_from_rows
from simdist._src.frontend.api.results import Run, Study
from simdist._src.frontend.api.training import (
    StrPath,
    api_call_context,
    choose_output_folder,
    normalize_grid,
    open_progress_board,
)
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.loading import load_scenario
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.site_specs import Cluster
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.runs.storage.tuning_file import read_tunings

if TYPE_CHECKING:
    from pandas import DataFrame


@dataclass(frozen=True)
class Tuned:
    """The result of hyperparameter tuning.

    Attributes:
        methods: each method's overrides, including the chosen values, by label. Can be passed to :func:`simdist.sweep`
            as ``methods``.
        trials: one row per configuration tried, with each method's best first.
        open_ends: chosen values at the edge of the searched range, beyond which a better value may exist.
        folder: the folder that contains all trials.
    """

    methods: Mapping[str, Mapping[str, Any]]
    trials: DataFrame
    open_ends: Sequence[str]
    folder: Path


def tune(
    scenario: Scenario | StrPath,
    over: Mapping[str, Iterable[Any]],
    out: StrPath | None = None,
    *,
    methods: Mapping[str, Any] | None = None,  # See simdist.sweep for why the values are Any.
    seeds: Iterable[int] = (100, 101),
    trials: int = 24,
    metric: str = "final_val_loss",
    parallel: int | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Tuned:
    """Tune hyperparameters with the same search, budget and seeds for every method (docs/studies.md).

    Args:
        scenario: the base scenario of all methods, or its path.
        over: dotted keys and their initial grids, most important key first. A numeric grid is extended geometrically
            until the best value is bracketed.
        out: folder for the trials, or an existing tuning folder to resume. Defaults to a new ``runs/NAME-tuning``.
        methods: each method's overrides (dotted keys and values), by label. If None, the scenario is the only method.
        seeds: the seeds on which each configuration is tried. Report final results on different seeds.
        trials: maximum number of configurations per method.
        metric: the entry of ``summary.json`` to minimize.
        parallel, track, progress, ray_address, trust: see :func:`simdist.sweep`.

    Raises:
        InputError: if a value is invalid. Nothing has run in that case.
        RunError: if a run fails for a reason other than divergence, or all configurations of a method diverge.
    """
    from simdist._src.extras.studies.study import run_tuning
    from simdist._src.runs.tracking.exporter import Exporter

    values = normalize_grid(over)
    with api_call_context("tune", scenario, [values, methods], trust):
        base = scenario if isinstance(scenario, Scenario) else load_scenario(str(scenario))
        fields = {"over": values, "seeds": tuple(seeds), "trials": trials, "metric": metric}
        settings = validate_settings(TuningSettings, fields)
        method_overrides = validate_settings(
            Sweep, {"base": base, "methods": methods or {base.label or base.name: {}}}
        ).methods
        with choose_output_folder(out, f"{base.name}-tuning") as folder, open_progress_board(progress) as board:
            publish = Exporter(track, board.warn_once)
            run_tuning(base, method_overrides, settings, folder, parallel, ray_address, board=board, publish=publish)
    [result] = read_tunings([folder])
    rows = [
        {"method": label, **trial.changes, "loss": loss, "seeds": len(trial.seeds), "chosen": chosen}
        for label, trial, chosen, loss in result.rows()
    ]
    chosen = {label: {**keys, **result.data.methods[label].chosen} for label, keys in method_overrides.items()}
    return Tuned(chosen, frame_from_rows(rows), result.grid_edges, folder)


def study(
    settings: StudySettings | StrPath,
    out: StrPath | None = None,
    *,
    quick: bool = False,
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
    """Tune every method with the same budget, train it on fresh seeds, and simulate its timing under each network.

    Args:
        settings: the study's settings, the path of a Python file that defines ``study()``, or a study folder.
        out: a new folder, or an existing study folder to resume. Defaults to ``settings`` if that is a folder,
            otherwise to a new ``runs/NAME``.
        quick: whether to run the reduced version defined by the study's ``quick`` overrides.
        sites, gpus_per_site, link, cluster: see :func:`simdist.run`.
        retime: values that replace or add to those of the study's ``networks``.
        parallel, track, progress, ray_address, trust: see :func:`simdist.sweep`.

    Returns:
        The final runs at every rung and token budget, without the tuning trials.

    Raises:
        InputError: if the study is invalid. Nothing has been trained in that case.
        RunError: if a run fails for a reason other than divergence. Repeat the call to resume.
    """
    from simdist._src.extras.studies.study import get_run_folder, run_study
    from simdist._src.runs.tracking.exporter import Exporter

    placement = SiteOptions.parse(sites, gpus_per_site, link, cluster)
    networks = normalize_grid(retime or {}, "retime")
    with api_call_context("study", settings, networks, trust), open_progress_board(progress) as board:
        existing_folder = None
        if isinstance(settings, StudySettings):
            resolved = apply_quick_overrides(settings) if quick else settings
        else:
            resolved = load_study(str(settings), quick=quick)
            existing_folder = find_study_folder(str(settings), quick=quick)
        resolved = override_study(resolved, {}, placement, networks)
        publish = Exporter(track, board.warn_once)
        with choose_output_folder(existing_folder if out is None else out, resolved.name) as folder:
            outcomes = run_study(resolved, folder, parallel, ray_address, board=board, publish=publish)
    records = [read_run(get_run_folder(resolved, folder) / outcome.point.name) for outcome in outcomes]
    return Study([Run(record, asked=True, retime=resolved.networks) for record in records])
