"""The part of writing a report that ``simdist.report`` and ``Study.report`` share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.planned_studies import StudyPlan
from simdist._src.reports.page.html_report import write_report
from simdist._src.reports.page.report_folder import choose_report_folder
from simdist._src.reports.simulation.required_bandwidth import tabulate_method_utilization


def report_at_size(
    folders: list[Path], out: str | Path | None, inches: float | None, model: str | StudyPlan, **plan: Any
) -> Path:
    """Write the report at real size, and return its path. ``plan`` has the arguments of ``compare_folders_at_size``."""
    from simdist._src.extras.studies.real_size import compare_folders_at_size  # loads torch
    from simdist._src.reports.page.real_size_report import choose_real_size_folder, write_real_size_report

    planned = compare_folders_at_size(folders, model, **plan)
    folder = choose_real_size_folder(folders, None if out is None else Path(out), planned.model)
    return write_real_size_report(planned, folder, inches)


def report_folders(
    folders: Sequence[Path], out: str | Path | None, settings: Mapping[str, Any], inches: float | None, **request: Any
) -> Path:
    """Write the report of run folders, and return its path. ``request`` has the arguments of ``build_comparison``."""
    comparison = build_comparison(folders, **request, explained=True)
    folder = choose_report_folder(folders, None if out is None else Path(out))
    return write_report(comparison, folder, tabulate_method_utilization(comparison, settings), inches)
