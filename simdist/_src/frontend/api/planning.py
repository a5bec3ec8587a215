"""Python API for estimating the traffic, step time and memory of training without running it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice
from simdist._src.extras.planner import core, ranking
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.measured_speed import calibrate_plan
from simdist._src.extras.planner.model_argument import is_bare_model
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.notes import list_baseline_notes, list_plan_notes
from simdist._src.extras.studies.real_size import weigh_ranking
from simdist._src.reports.compare.comparison import compare
from simdist._src.runs.measured_step import MeasuredStep, parse_measured_step
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.site_specs import Cluster, parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.taken_buckets import describe_buckets
from simdist._src.runs.storage.unused_settings import parse_unused_key
from simdist._src.runs.user_state import preserve_user_state

if TYPE_CHECKING:
    from simdist._src.frontend.api.results import Run, Study


@overload
def plan(
    model: str | Scenario,
    settings: Mapping[str, Any] | None = None,
    *,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
) -> RunEstimate: ...


@overload
def plan(
    model: str | Scenario,
    settings: Mapping[str, Any] | None = None,
    *,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
    losses: str | Path | Mapping[str, Any],
    out: str | Path | None = None,
) -> Run: ...


@overload
def plan(
    model: str | Scenario | Sweep,
    settings: Mapping[str, Any] | None = None,
    *,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
    out: str | Path,
) -> Run | Study: ...


@preserve_user_state()
def plan(
    model: str | Scenario | Sweep,
    settings: Mapping[str, Any] | None = None,
    *,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
    losses: str | Path | Mapping[str, Any] | None = None,
    out: str | Path | None = None,
) -> RunEstimate | Run | Study:
    """Estimate bytes sent, step time and memory from tensor shapes alone, without allocating the model.

    ``simdist.plan("llama3-8b", {"mesh.shards": 64}).memory``

    A setting that applies to no transfer is reported on stderr and in the estimate's ``notes``.

    Args:
        model: a name from ``simdist list models``, a Hugging Face model (``owner/name``, a folder or a
            ``config.json``), a scenario, the path of a scenario, or ``FILE.py:FUNCTION`` for a function that returns an
            ``nn.Module``.
        settings: overrides, as a mapping from dotted keys to values. With ``{"workload": "llama3-8b"}``, a scenario's
            method is planned on that model, as with ``--model``.
        sites: number of sites, each of which holds one replica and has one link to the others.
        gpus_per_site: number of GPUs at each site, 8 by default.
        link: rate and one-way latency between sites, such as ``"1Gbit/s,30ms"``.
        cluster: sites with their own GPUs and links: a cluster file, or a list such as ``["8xh100", "4xa100"]``.
        measured: your speed on one site, to which the passes are scaled: the seconds per step, or a throughput such as
            ``"52000tokens/s"``.
        measured_on: overrides that say how the measured setup differs from one site of this plan.
        losses: a measured loss curve (docs/loss_curves.md): its file, or the ``losses`` settings, such as
            ``{"file": "wandb.csv", "run": "muon"}``. In a sweep, each method names its own.
        out: with losses, a new folder for the run. Defaults to ``runs/NAME``.

    Returns:
        The estimate. With losses, a :class:`Run` that covers all steps of the curve, or a :class:`Study` for a sweep.

    Raises:
        InputError: if the model is unknown, a setting is invalid, or the training method's communication cannot be
            derived from shapes alone.
    """
    fixed = {**(settings or {}), **({} if losses is None else {"losses": losses})}
    layout = SiteLayout(sites, gpus_per_site, link, parse_cluster(cluster))
    points = _build_points(model, fixed, layout, parse_measured_step(measured, measured_on))
    given = set(fixed) if is_bare_model(model) else {"wire"}
    if any(scenario.losses for scenario in points.values()):
        from simdist._src.extras.planner.imported_run import write_imported_runs
        from simdist._src.frontend.api.loading import load

        folder, runs = write_imported_runs(points, None if out is None else Path(out))
        _print_unused(
            note for notes in list_plan_notes([run.recorded for run in runs.values()], given) for note in notes
        )
        return load(folder)
    if out is not None:
        raise InputError(f"out: got {str(out)!r} without losses; expected losses=FILE, or `simdist plan --out`")
    scenario = _get_only_scenario(model, points)
    estimate = core.plan(scenario)
    (notes,) = list_plan_notes([estimate], given)
    _print_unused(notes)
    if buckets := describe_buckets(estimate.bucket_summary):
        notes.append(f"overlap.buckets=auto took {buckets}")
    return replace_lazily(estimate, notes=tuple(notes))


@preserve_user_state()
def rank_methods(
    model: str | Scenario,
    settings: Mapping[str, Any] | None = None,
    *,
    sites: int | None = None,
    gpus_per_site: int | None = None,
    link: str | None = None,
    cluster: Cluster | None = None,
    measured: str | float | None = None,
    measured_on: Mapping[str, Any] | None = None,
    utilization: float | None = None,
    multipliers: Mapping[str, float] | Study | str | Path | None = None,
    tokens: float | None = None,
) -> ranking.Ranking:
    """Fit each family of methods to the link, and rank them by time per token, like ``simdist plan --compare``.

    ``simdist.rank_methods("llama3.2-1b", sites=2, link="1Gbit/s,30ms").methods[0].plan.count_days(20e9)``

    Args:
        utilization: the compute utilization for which each method's rank or interval is searched. By default, a method
            is compressed only until its step is within 10% of its shortest.
        multipliers: the tokens that rows need for AdamW's loss, over AdamW's, by label; or a study or its folder, which
            has measured them. The result's ``real_size`` then compares the times to that loss (docs/studies.md).
        tokens: the baseline's training tokens in that comparison; 100B by default.

    Raises:
        InputError: as for :func:`plan`, which also describes the other arguments.
    """
    if tokens is not None and multipliers is None:
        raise InputError(f"tokens: got {tokens!r} without multipliers; expected both, or a plan's count_days")
    fixed, layout = settings or {}, SiteLayout(sites, gpus_per_site, link, parse_cluster(cluster))
    points = _build_points(model, fixed, layout, parse_measured_step(measured, measured_on))
    ranked = ranking.rank_methods(_get_only_scenario(model, points), utilization, given=fixed)
    _print_unused(list_baseline_notes(ranked.baseline, [method.plan for method in ranked.methods]))
    if multipliers is not None:
        values = multipliers if isinstance(multipliers, Mapping) else {}
        study = None
        if not isinstance(multipliers, Mapping):
            study = compare([Path(multipliers)] if isinstance(multipliers, str | Path) else multipliers.folders)
        ranked = replace(ranked, real_size=weigh_ranking(ranked, study, values, fixed, tokens))
    return ranked


def _build_points(
    model: str | Scenario | Sweep, fixed: Mapping[str, Any], layout: SiteLayout, measured: MeasuredStep | None
) -> dict[str, Scenario]:
    points = layout.split_batches(build_plan_points(model, fixed, {}, layout), fixed)
    if measured is None:
        return points
    calibration = calibrate_plan(next(iter(points.values())), measured)
    print_notice(calibration.describe())
    return _build_points(model, {**fixed, "compute.scale": calibration.scale}, layout, None)


def _print_unused(notes: Iterable[str]) -> None:
    for note in dict.fromkeys(filter(parse_unused_key, notes)):
        print_notice(note)


def _get_only_scenario(model: str | Scenario | Sweep, points: Mapping[str, Scenario]) -> Scenario:
    scenario, *others = points.values()
    if others:
        raise InputError(f"got {str(model)!r}, a sweep of {len(others) + 1} scenarios; expected one scenario")
    return scenario
