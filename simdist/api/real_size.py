"""Python API for comparing a study's methods on a real model and cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from simdist.planner.model_replacement import build_plan_points
from simdist.results.compare.comparison import compare
from simdist.results.compare.real_size import RealSizeComparison
from simdist.runs.sites import SiteLayout
from simdist.runs.user_state import preserve_user_state
from simdist.studies.real_size import check_model, compare_at_size, complete_link


@preserve_user_state()
def compare_folders_at_size(
    folders: Sequence[Path],
    model: str,
    settings: Mapping[str, Any],
    layout: SiteLayout,
    tokens: float | None,
    target: float | str | None,
    by: Sequence[str] | None,
    trusted: bool,
) -> RealSizeComparison:
    """Return the comparison of ``simdist report --model``; see :meth:`simdist.Study.at_size`."""
    check_model(model)
    layout = complete_link(layout, settings)
    [cluster] = layout.split_batches(build_plan_points(model, settings, {}, layout), settings).values()
    return compare_at_size(compare(folders, target, by), cluster, settings, tokens, trusted)
