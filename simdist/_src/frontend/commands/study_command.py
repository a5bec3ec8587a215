"""``simdist study``: estimate the duration, run the study, and summarize its report."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from simdist._src.base.machine.limits import count_cores
from simdist._src.base.machine.progress_bars import show_progress_bars
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.study import run_study
from simdist._src.frontend.commands.options import SweepOptions
from simdist._src.frontend.commands.report_command import report_command
from simdist._src.frontend.commands.report_real_size import answer_command
from simdist._src.reports.figures.print_width import parse_figure_width
from simdist._src.runs.scenario import KINDS
from simdist._src.runs.sweep.launcher import use_cluster
from simdist._src.runs.sweep.progress import SweepProgress
from simdist._src.runs.tracking.exporter import Exporter


def study_command(
    study: StudySettings, out: Path | None, options: SweepOptions, figure_width: str | None = None
) -> dict[str, Any]:
    """Run a study, write its report, and return the report's data.

    Args:
        out: defaults to ``runs/NAME``.
        figure_width: the printed width of the figures, such as ``column`` or ``84mm``.

    Raises:
        InputError: before anything is trained.
        RunError: when runs failed.
    """
    parse_figure_width(figure_width, "--figure-width")  # fail before hours of training
    is_toy = study.scaled_from and study.scaled_from.cluster and study.base.engine.device == "cpu"
    if is_toy and options.parallel is None and options.ray_address is None:
        # The runs of a toy need little memory.
        options = options._replace(parallel=min(count_cores(), len(study.methods) * len(study.seeds)))
    with use_cluster(options.ray_address, options.parallel):
        return _run_and_report(study, out or Path("runs") / study.name, options, figure_width)


def _run_and_report(
    study: StudySettings, folder: Path, options: SweepOptions, figure_width: str | None
) -> dict[str, Any]:
    with SweepProgress(not options.quiet, apart=options.as_json, brief=not options.verbose) as board:
        publish = Exporter(options.track, board.warn_once)
        run_study(study, folder, options.parallel, options.ray_address, board=board, publish=publish)
    print(f"Study folder: {folder}\n")
    if study.scaled_from and study.scaled_from.cluster:
        return {"folder": str(folder), **answer_command(study.scaled_from, folder, options.verbose, figure_width)}
    print("This study measures the tokens that each method needs on its model; plan --compare assumes equal tokens.")
    target = study.target if isinstance(study.target, float) else None  # the report reads any other from the folder
    trusted = to_plain_data(study, KINDS)
    with show_progress_bars(not options.quiet):
        found = report_command(
            [folder],
            None,
            target=target,
            verbose=options.verbose,
            trusted=trusted,
            retime=study.networks,
            figure_width=figure_width,
        )
    return {"folder": str(folder), **found}
