"""``simdist study``: estimate the duration, run the study, and summarize its report."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from simdist.commands.report_command import report_command
from simdist.named_config import to_plain_data
from simdist.runs.sweep.progress import SweepProgress
from simdist.scenario import KINDS
from simdist.studies.preflight import format_estimate
from simdist.studies.settings import StudySettings
from simdist.studies.study import run_study
from simdist.tracking.exporter import Exporter


def study_command(
    study: StudySettings,
    out: Path | None,
    *,
    parallel: int | None,
    ray_address: str | None,
    track: Sequence[str] | None,
    progress: bool,
    apart: bool = False,
    verbose: bool = False,
) -> dict[str, Any]:
    """Run a study, write its report, and return the report's data.

    Args:
        out: defaults to ``runs/NAME``.
        parallel, ray_address, track, progress, apart: see :func:`simdist.commands.sweep_command.sweep_command`.
        verbose: whether to print a line for every run, and the detailed tables.

    Raises:
        InputError: before anything is trained.
        RunError: when runs failed.
    """
    folder = out or Path("runs") / study.name
    with SweepProgress(progress, apart=apart, brief=not verbose) as board:
        run_study(
            study,
            folder,
            parallel=parallel,
            ray_address=ray_address,
            board=board,
            publish=Exporter(track or (), board.warn_once),
            begins=lambda estimate: board.print_line(format_estimate(estimate, len(study.methods), parallel)),
        )
    print(f"Study folder: {folder}\n")
    trusted = to_plain_data(study, KINDS)
    found = report_command([folder], None, target=study.target, verbose=verbose, trusted=trusted, retime=study.networks)
    return {"folder": str(folder), **found}
