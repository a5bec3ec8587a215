"""The methods of a sweep on the real model and cluster of its ``at_size``, for its reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from simdist._src.base.errors import InputError, SimdistError
from simdist._src.base.machine.parallel_calls import ForkedCall
from simdist._src.extras.studies.report_cache import SECOND_SIZE, load_or_compute
from simdist._src.reports.compare.comparison import Comparison, compare
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.runs.scenario.real_size_settings import RealSizeSettings
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.sweep_order import read_optional_yaml

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario


def build_cluster(settings: RealSizeSettings) -> Scenario:
    """Return the model and cluster of ``at_size``. Raise InputError if they are invalid."""
    from simdist._src.extras.planner.model_argument import check_preset  # loads torch
    from simdist._src.extras.planner.model_replacement import build_plan_points
    from simdist._src.extras.studies.real_size import complete_link
    from simdist._src.runs.sites import SiteLayout

    check_preset(settings.model, "at_size.model")  # a folder is data, so it cannot name a download or code
    try:
        layout = complete_link(SiteLayout(settings.sites, settings.gpus_per_site, settings.link), ())
        points = build_plan_points(settings.model, settings.overrides, {}, layout)
    except InputError as error:
        raise InputError(f"at_size: {error}") from error
    [cluster] = points.values()
    return cluster


def start_second_size(
    paths: Sequence[Path], target: float | str | None, by: Sequence[str] | None, trusted: bool
) -> Callable[[Comparison], Comparison]:
    """Start planning a sweep's ``at_size`` on another core, and return a function that adds it to its comparison.

    The arguments are those of :func:`simdist._src.extras.studies.real_size.compare_folders_at_size`.
    """
    request = read_optional_yaml(paths[0] / "sweep.yaml").get("at_size") if len(paths) == 1 else None
    if request is None:
        return lambda comparison: comparison
    wait = ForkedCall(partial(_plan, request, partial(compare, paths, target, by), trusted))

    def add(comparison: Comparison) -> Comparison:
        if isinstance(planned := wait(), RealSizeComparison):
            return replace(comparison, at_size=planned)
        return replace(comparison, notes=[*comparison.notes, f"The sweep's at_size is not shown: {planned}."])

    return add


def _plan(request: object, read_study: Callable[[], Comparison], trusted: bool) -> RealSizeComparison | str:
    """Return the comparison at real size, or why there is none."""

    def compute() -> RealSizeComparison:
        from simdist._src.extras.studies.real_size import compare_at_size  # loads torch

        cluster = build_cluster(settings)
        return compare_at_size(study, cluster, settings.overrides, settings.tokens, trusted, maps_links=True)

    try:
        settings = validate_settings(RealSizeSettings, request, "at_size")
        study = read_study()
        if study.rungs:
            raise InputError("its runs have several sizes; `simdist report --model` plans the largest")
        inputs = [settings.model_dump(), repr(study.target), [method.label for method in study.shown]]
        return load_or_compute(SECOND_SIZE, study.runs, inputs, compute)
    except SimdistError as error:
        return str(error).removesuffix(".")
