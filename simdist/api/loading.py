"""Results read back from folders, reports of them, and their way into tools in which others are watched."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.api.results import Run, Study
from simdist.errors import InputError
from simdist.results.compare.comparison import compare
from simdist.results.io.run_reader import find_runs
from simdist.results.reporting.html_report import folder_for, write_report


def load(*places: str | Path) -> Run | Study:
    """Read results: the run in a folder, or all runs below one folder or several. No code that they name is loaded.

    Raises:
        InputError: for a folder without any, or with a damaged one.
    """
    folders = [Path(place) for place in places]
    records = find_runs(folders)
    if [record.path for record in records] == folders and len(folders) == 1:
        return Run(records[0])
    return Study([Run(record) for record in records])


def export(runs: Run | Study | str | Path | Sequence[str | Path], to: str | Sequence[str]) -> None:
    """Bring runs that have ended to tools in which you watch others (docs/tracking.md).

    Args:
        runs: runs, or folders with some.
        to: ``"tensorboard"``, ``"wandb"``, ``"mlflow"``, ``"trackio"`` or several.

    Raises:
        InputError: for folders without runs, or a tool whose package is not installed, with the extra that brings it.
        RunError: when a tool failed.
    """
    from simdist.tracking import exporter

    exporter.export(_folders_of(runs), to)


def report(
    runs: Run | Study | str | Path | Sequence[str | Path],
    out: str | Path | None = None,
    *,
    target: float | None = None,
    by: Sequence[str] | None = None,
    settings: Mapping[str, Any] | None = None,
) -> Path:
    """Write one self-contained page that compares runs, with figures and tables, and return its path.

    Args:
        runs: runs, or folders with some.
        out: a folder for ``report.html`` and ``figures/``; None: the nearest that all runs are in.
        target: the loss that methods are timed to; None: the highest final one.
        by: dotted keys that make a method; None: all that is neither tuned nor a seed.
        settings: dotted keys of ``network``, ``compute`` and ``overlap``, for the table of bandwidths.

    Raises:
        InputError: for folders without runs, or where the page would replace a file that is not ours.
    """
    from simdist.runs.retime.utilization import utilisations_of

    folders = _folders_of(runs)
    comparison = compare(folders, target, by)
    folder = folder_for(folders, None if out is None else Path(out))
    return write_report(comparison, folder, utilisations_of(comparison, settings))


def _folders_of(runs: Run | Study | str | Path | Sequence[str | Path]) -> list[Path]:
    if isinstance(runs, Run | Study):
        return runs.folders
    folders = [Path(runs)] if isinstance(runs, str | Path) else [Path(place) for place in runs]
    if not folders:
        raise InputError("got no runs; expected runs, or folders with some")
    return folders
