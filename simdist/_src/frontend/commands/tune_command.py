"""``simdist tune``: search hyperparameters and print every trial along with the chosen one."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Console

from simdist._src.base.errors import InputError, format_command
from simdist._src.extras.studies.settings import TuningSettings
from simdist._src.extras.studies.study import run_tuning
from simdist._src.extras.studies.tuning import TUNING_RESULT_FILE
from simdist._src.frontend.commands.options import SweepOptions
from simdist._src.reports.summary_tables.sweep import build_sweep_tables
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.schemas import read_json
from simdist._src.runs.storage.tuning_file import TuningFile
from simdist._src.runs.sweep.naming import value_label
from simdist._src.runs.sweep.progress import SweepProgress
from simdist._src.runs.tracking.exporter import Exporter


def tune_command(
    found: Scenario | Sweep, settings: Mapping[str, Any], out: Path | None, options: SweepOptions
) -> dict[str, Any]:
    """Tune a scenario or each method of a sweep, print the trials, and return the contents of ``tuning.json``.

    Args:
        settings: the fields of :class:`simdist._src.extras.studies.settings.TuningSettings`.
        out: folder for the trials. Defaults to ``runs/NAME-tuning``.

    Raises:
        InputError: if the settings are invalid. Nothing has run in that case.
        RunError: if a trial fails, or all trials of a method diverge.
    """
    tuning = validate_settings(TuningSettings, settings)
    if isinstance(found, Sweep) and (found.over or found.fixed or found.global_batch or not found.methods):
        raise InputError(
            "got a sweep that varies or fixes keys; expected a scenario, or a sweep that defines only methods"
        )
    base, methods = (
        (found.base, found.methods) if isinstance(found, Sweep) else (found, {found.label or found.name: {}})
    )
    if not tuning.over:
        tuning = TuningSettings.for_methods(base, methods, **tuning.model_dump(include={"seeds", "trials", "metric"}))
    folder = out or Path("runs") / f"{found.name}-tuning"
    with SweepProgress(not options.quiet, apart=options.as_json) as board:
        publish = Exporter(options.track, board.warn_once)
        tuned = run_tuning(
            base, methods, tuning, folder, options.parallel, options.ray_address, board=board, publish=publish
        )
    searches = {candidate.label: candidate.search for candidate in tuned if candidate.search is not None}
    chosen = {label: search.result.chosen for label, search in searches.items() if search.result is not None}
    rows = []
    for label, search in searches.items():
        for trial in sorted(search.trials, key=lambda trial: trial.loss):
            result = {
                "seeds": str(len(trial.results)),
                tuning.metric.replace("_", " "): f"{trial.loss:.4f}" if math.isfinite(trial.loss) else "diverged",
                "": "chosen" if trial is chosen[label] else "",
            }
            setting = " ".join(f"{key}={value_label(value)}" for key, value in trial.changes.items())
            rows.append(({**({"method": label} if len(tuned) > 1 else {}), "setting": setting}, result))
    console = Console()
    console.print(*build_sweep_tables(rows, console.width))
    if len(tuned) == 1:
        sets = [f"--set={key}={value_label(value)}" for key, value in chosen[tuned[0].label].changes.items()]
        print(f"To run it on other seeds: {format_command('sweep', 'SCENARIO', *sets, '--over=seed=0,1,2')}")
    print(f"Tuning folder: {folder}")
    return read_json(folder / TUNING_RESULT_FILE, TuningFile)
