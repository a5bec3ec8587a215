"""Fair comparisons from Python: what ``simdist tune`` and ``simdist study`` do."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.api.dataframes import frame_of
from simdist.api.results import Run, Study
from simdist.api.training import Place, folder_of, shown, values_of, working
from simdist.results.io.output_folder import new_folder
from simdist.results.io.run_reader import read_run
from simdist.results.io.tuning_file import tunings
from simdist.scenario import Scenario, Sweep
from simdist.scenario.loading import load_scenario
from simdist.scenario.validation_errors import checked
from simdist.studies.loading import home_of, in_small, load_study
from simdist.studies.settings import StudySettings, TuningSettings

if TYPE_CHECKING:
    from pandas import DataFrame


@dataclass(frozen=True)
class Tuned:
    """What tuning has chosen.

    Attributes:
        methods: by name what makes each method, with the chosen values: :func:`simdist.sweep` takes it as it is.
        trials: a row for each setting that was tried, the best of each method first.
        open_ends: chosen values beyond which a better one may lie, as nothing was tried there.
        folder: where all trials are.
    """

    methods: Mapping[str, Mapping[str, Any]]
    trials: DataFrame
    open_ends: Sequence[str]
    folder: Path


def tune(
    scenario: Scenario | Place,
    over: Mapping[str, Iterable[Any]],
    out: Place | None = None,
    *,
    methods: Mapping[str, Any] | None = None,  # see simdist.sweep
    seeds: Iterable[int] = (100, 101),
    trials: int = 24,
    metric: str = "final_val_loss",
    parallel: int | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Tuned:
    """Choose settings on tuning seeds, by one rule and one budget for every method (docs/studies.md).

    Args:
        scenario: of all methods, or its path.
        over: dotted keys to the values that are tried first, the most important key first. Numbers go on by their own
            ratio until the best is bracketed.
        out: a folder for the trials, or that of a tuning to go on with; None: a new ``runs/NAME-tuning``.
        methods: by name what makes each method: dotted keys to values; None: the scenario is the only one.
        seeds: to try each setting on; report others.
        trials: at most so many settings for each method.
        metric: the entry of ``summary.json`` that is to be small.
        parallel, track, progress, ray_address, trust: see :func:`simdist.sweep`.

    Raises:
        InputError: for values that do not fit; nothing was run.
        RunError: when runs failed for another reason than their settings, or all settings of a method diverged.
    """
    from simdist.studies.study import carry_out_tuning
    from simdist.tracking.exporter import Exporter

    values = values_of(over)
    with working("tune", scenario, [values, methods], trust):
        base = scenario if isinstance(scenario, Scenario) else load_scenario(str(scenario))
        wanted = {"over": values, "seeds": tuple(seeds), "trials": trials, "metric": metric}
        settings = checked(TuningSettings, wanted)
        made = checked(Sweep, {"base": base, "methods": methods or {base.label or base.name: {}}}).methods
        folder = folder_of(out) or new_folder(Path("runs") / f"{base.name}-tuning")
        with shown(progress) as board:
            publish = Exporter(track, board.news)
            carry_out_tuning(
                base, made, settings, folder, parallel=parallel, ray_address=ray_address, board=board, publish=publish
            )
    [told] = tunings([folder])
    rows = [
        {"method": label, **trial.changes, "loss": loss, "seeds": len(trial.seeds), "chosen": chosen}
        for label, trial, chosen, loss in told.rows()
    ]
    chosen = {label: {**keys, **told.found.methods[label].chosen} for label, keys in made.items()}
    return Tuned(chosen, frame_of(rows), told.open_ends, folder)


def study(
    settings: StudySettings | Place,
    out: Place | None = None,
    *,
    quick: bool = False,
    parallel: int | None = None,
    track: str | Sequence[str] = (),
    progress: bool = True,
    ray_address: str | None = None,
    trust: bool = False,
) -> Study:
    """Carry out a whole study: tune every method alike, run what was chosen on fresh seeds, price it everywhere.

    Args:
        settings: what the study is; or the path of a Python file with ``study()``, or of a study's folder.
        out: a new folder, or that of the study to go on with; None: a new ``runs/NAME``, or the folder in ``settings``.
        quick: in the small form that the study describes.
        parallel, track, progress, ray_address, trust: see :func:`simdist.sweep`.

    Returns:
        the runs that are reported.

    Raises:
        InputError: before anything is trained.
        RunError: when runs failed by anything but their settings; the same call goes on.
    """
    from simdist.studies.study import carry_out_study
    from simdist.tracking.exporter import Exporter

    with working("study", settings, None, trust), shown(progress) as board:
        home = None
        if isinstance(settings, StudySettings):
            wanted = in_small(settings) if quick else settings
        else:
            wanted, home = load_study(str(settings), quick=quick), home_of(str(settings), quick=quick)
        folder = folder_of(out) or home or new_folder(Path("runs") / wanted.name)
        publish = Exporter(track, board.news)
        outcomes = carry_out_study(
            wanted, folder, parallel=parallel, ray_address=ray_address, board=board, publish=publish
        )
    return Study([Run(read_run(folder / "runs" / outcome.point.name), asked=True) for outcome in outcomes])
