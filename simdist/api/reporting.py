"""The part of writing a report that ``simdist.report`` and ``Study.report`` share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.reports.page.html_report import write_report
from simdist.reports.page.report_folder import choose_report_folder
from simdist.reports.simulation.required_bandwidth import tabulate_method_utilization
from simdist.studies.comparison import build_comparison


def report_folders(
    folders: Sequence[Path], out: str | Path | None, settings: Mapping[str, Any], inches: float | None, **request: Any
) -> Path:
    """Write the report of run folders, and return its path. ``request`` has the arguments of ``build_comparison``."""
    comparison = build_comparison(folders, **request, explained=True)
    folder = choose_report_folder(folders, None if out is None else Path(out))
    return write_report(comparison, folder, tabulate_method_utilization(comparison, settings), inches)
