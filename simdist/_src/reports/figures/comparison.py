"""The figures of a comparison, with titles, captions and reasons for omissions."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from simdist._src.base.errors import InputError, suggest
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.conditions import summarize_differences
from simdist._src.reports.compare.loss_metrics import Metric, describe_smoothing, has_replica_drift
from simdist._src.reports.compare.metric_targets import list_metrics
from simdist._src.reports.compare.scaling import list_scaling_series
from simdist._src.reports.figures.bandwidth_figures import (
    PER_LINK_RATES,
    RETIME_HINT,
    draw_best_by_target,
    draw_speedup,
    draw_time_vs_bandwidth,
)
from simdist._src.reports.figures.bytes import plot_bytes_by_purpose
from simdist._src.reports.figures.diagnostics import find_drift_columns, has_nu, plot_drift_vs_steps, plot_nu_vs_steps
from simdist._src.reports.figures.drawn_methods import describe_drawn, select_drawn
from simdist._src.reports.figures.footnote import add_footnote
from simdist._src.reports.figures.heterogeneity import MAX_PANELS, plot_partitions, plot_replica_drift
from simdist._src.reports.figures.ladder import LADDER_FIGURE, draw_ladder
from simdist._src.reports.figures.link_map import LINK_FIGURE, draw_best_by_link
from simdist._src.reports.figures.loss import (
    plot_loss_in_time,
    plot_loss_vs_bytes,
    plot_loss_vs_steps,
    plot_loss_vs_time,
    plot_metric_vs_steps,
    select_thin_lines,
)
from simdist._src.reports.figures.loss_vs_bandwidth import LOSS_FIGURE, draw_loss_vs_bandwidth
from simdist._src.reports.figures.pareto import plot_pareto
from simdist._src.reports.figures.pipeline_figures import draw_pipeline_timelines
from simdist._src.reports.figures.print_width import drawing_for_width, fit_to_width
from simdist._src.reports.figures.rank_sweep import (
    collect_nu,
    find_rank_sweep,
    has_loss_and_traffic,
    nu_bounds,
    plot_loss_by_rank,
    plot_nu_vs_rank,
)
from simdist._src.reports.figures.report_figure import ReportFigure
from simdist._src.reports.figures.scaling import SCALING_FIGURES
from simdist._src.reports.figures.style import save_figure
from simdist._src.reports.figures.time_vs_bandwidth import plot_time_split, plot_utilization_vs_bandwidth
from simdist._src.reports.figures.two_sizes import SIZES_FIGURE, draw_two_sizes
from simdist._src.reports.page.experiment_summary import summarize_assumptions
from simdist._src.reports.page.scaling_conclusion import summarize_size_differences
from simdist._src.reports.summary_tables.partition import collect_partitions
from simdist._src.reports.summary_tables.utilization import UtilizationTable
from simdist._src.runs.storage.labels import list_labels
from simdist._src.runs.storage.stored_mesh import has_pipeline

__all__ = ["FIGURE_BUILDERS", "ReportFigure", "draw_all", "draw_selected", "save_figure"]

_NO_LOSS = "no loss was recorded (a plan needs --losses; a script needs simdist.log or --loss-pattern)"
_NO_NU = "no run logged ν (set diagnostics.every with Dion or Orth-Dion)"
_NO_RANKS = "no method was run at several ranks (sweep optimizer.rank or optimizer.rank_fraction)"


def draw_all(
    comparison: Comparison, used: UtilizationTable | None = None, width: float | None = None
) -> list[ReportFigure]:
    """Draw every report figure for which there is data, and give a reason for each omitted one.

    Args:
        used: the methods' compute utilization by bandwidth, if computed.
        width: the width in inches at which the figures will be printed; by default they suit a screen.
    """
    with drawing_for_width(width):
        *compared, nu, drift = [draw(comparison) for draw in FIGURE_BUILDERS.values()]
        timelines = draw_pipeline_timelines(select_drawn(comparison)) if has_pipeline(comparison.shown_runs) else ()
        compared += _draw_limited(comparison, _metrics_vs_steps)
        compared.append(_limit(partial(_utilization, used=used))(comparison))
        figures = [*timelines, *_draw_limited(comparison, draw_loss_in_time), *compared, nu, drift]
    return _finish(figures, comparison, width)


def draw_selected(
    comparison: Comparison, names: Sequence[str], tabulate: Callable[[], UtilizationTable], width: float | None = None
) -> list[ReportFigure]:
    """Draw the named figures of :func:`draw_all`. ``tabulate`` is called only for the one that shows utilization.

    Raises:
        InputError: if a name is unknown, or the runs lack the figure's data.
    """
    with drawing_for_width(width):
        found = {name: FIGURE_BUILDERS[name](comparison) for name in names if name in FIGURE_BUILDERS}
        if "computing_vs_bandwidth" in names:
            found["computing_vs_bandwidth"] = _limit(partial(_utilization, used=tabulate()))(comparison)
        # The names of these depend on the runs.
        for draw in (draw_loss_in_time, _metrics_vs_steps, draw_pipeline_timelines):
            if not found.keys() >= {*names}:
                found |= {drawn.name: drawn for drawn in _draw_limited(comparison, draw)}
    known = sorted({*FIGURE_BUILDERS, *found, "computing_vs_bandwidth"})
    for name in names:
        if name not in found:
            raise InputError(f"--figure: got {name!r}; expected some of {', '.join(known)}.{suggest(name, known)}")
        if found[name].figure is None:
            raise InputError(f"--figure: cannot draw {name}: {found[name].reason}")
    return _finish([found[name] for name in dict.fromkeys(names)], comparison, width)


def write_footnote(drawn: ReportFigure, comparison: Comparison) -> str:
    """Return where a figure's data come from, its unequal conditions, and what a winner's time assumes."""
    if drawn.name == LADDER_FIGURE:
        notes = (summarize_differences(at_rung.data.differences) for at_rung in comparison.rungs.values())
        return "; ".join(filter(None, dict.fromkeys([comparison.origin, *notes])))

    def summarize(own: Comparison) -> str:
        if drawn.names_winner:
            return summarize_assumptions(own, over_links=drawn.name == LINK_FIGURE)
        return summarize_differences(own.data.differences)

    if drawn.name in SCALING_FIGURES:
        all_series = list_scaling_series(comparison)
        parts = [comparison.origin, *map(summarize_size_differences, all_series)]
        sizes = [size for series in all_series for size in series.sizes.values()]
        parts.append(summarize(max(reversed(sizes), key=lambda compared: len(compared.data.differences))))
    else:
        parts = [comparison.rung.label if comparison.rung else "", comparison.origin, summarize(comparison)]
        parts.append(drawn.selection)
    return "; ".join(filter(None, dict.fromkeys(parts)))


def _finish(figures: list[ReportFigure], comparison: Comparison, width: float | None) -> list[ReportFigure]:
    for drawn in figures:
        if drawn.figure is not None:
            with drawing_for_width(width):
                add_footnote(drawn.figure.axes[0], write_footnote(drawn, comparison))
            if width is not None:
                fit_to_width(drawn.figure, width)
    return figures


def _describe_curves(comparison: Comparison) -> str:
    several = " Lines are means over seeds; bands are 95% confidence intervals." if comparison.seeds > 1 else ""
    if comparison.budgeted:
        return f"Final {comparison.target.kind} loss of each budget.{several}"
    if comparison.target.kind == "validation":
        return f"Validation loss at each evaluation.{several}"
    return (
        f"Training loss, {describe_smoothing(comparison.shown_runs)} (not every run has a validation curve).{several}"
    )


def _loss_vs_steps(comparison: Comparison) -> ReportFigure:
    if comparison.lacks_losses:
        return ReportFigure("loss_vs_steps", "Loss by step", "", None, _NO_LOSS)
    validated = comparison.target.kind == "validation"
    thin = f"training loss, {describe_smoothing(comparison.shown_runs)}" if validated else "the loss of each step"
    thin = f" Thin lines: {thin}." if select_thin_lines(comparison) else ""
    caption = f"{_describe_curves(comparison)}{thin} The loss axis may cut off the first 10% of training."
    return ReportFigure("loss_vs_steps", "Loss by step", caption, plot_loss_vs_steps(comparison))


def _metrics_vs_steps(comparison: Comparison) -> Iterator[ReportFigure]:
    caption = "Measured at each evaluation." + (" Bands are 95% confidence intervals." if comparison.seeds > 1 else "")
    for number, metric in enumerate(map(Metric, list_metrics(comparison.shown_runs))):
        stem = metric.column if re.fullmatch(r"[a-z0-9_]{1,60}", metric.column) else f"metric_{number}"
        figure = plot_metric_vs_steps(comparison, metric)
        yield ReportFigure(f"{stem}_vs_steps", f"Validation {metric.name} by step", caption, figure)


def _loss_vs_bytes(comparison: Comparison) -> ReportFigure:
    title = "Loss by bytes sent"
    if silent := _NO_LOSS if comparison.lacks_losses else _no_traffic_reason(comparison):
        return ReportFigure("loss_vs_bytes", title, "", None, silent)
    activations = "activation, " if has_pipeline(comparison.shown_runs) else ""
    kinds = "" if comparison.has_scripts else f"{activations}parameter, gradient and optimizer "
    caption = f"Cumulative {kinds}traffic."
    return ReportFigure("loss_vs_bytes", title, caption, plot_loss_vs_bytes(comparison))


def _no_traffic_reason(comparison: Comparison) -> str:
    """Return a message naming the methods that sent no bytes, or an empty string."""
    silent = [
        method.label
        for method in comparison.shown
        if not all(run.steps["sent_bytes_per_worker"].sum() > 0 for run in method.runs)
    ]
    return f"{list_labels(silent)} sent no bytes (one worker?)" if silent else ""


def _loss_vs_time(comparison: Comparison) -> ReportFigure:
    title, timed = "Loss by simulated time", comparison.timings
    if comparison.lacks_losses:
        return ReportFigure("loss_vs_time", title, "", None, _NO_LOSS)
    if not comparison.has_simulated_time:
        return ReportFigure("loss_vs_time", title, "", None, "a run took no simulated time")
    caption = "The same runs, retimed at each bandwidth. Each panel has its own time axis."
    if not timed.steps:
        caption = f"Each run under its own network: {PER_LINK_RATES}."
    elif OWN_NETWORK in comparison.data.panel_networks:
        caption = f"No bandwidth is common to these runs, so each is shown under its own network; {RETIME_HINT}."
    elif len(comparison.data.panel_networks) == 1:
        caption = f"Only one bandwidth is common to these runs; {RETIME_HINT}."
    return ReportFigure("loss_vs_time", title, caption, plot_loss_vs_time(comparison))


def draw_loss_in_time(comparison: Comparison) -> list[ReportFigure]:
    """Return the figure of token budgets, or nothing if no method has budgets and simulated times."""
    if not (comparison.budgeted and comparison.has_simulated_time):
        return []
    title = f"Best final {comparison.target.kind} loss within a simulated time"
    caption = "Each marker is a finished budget. Lines interpolate linearly in time and end at the largest budget."
    if comparison.seeds > 1:
        caption += " Bands are 95% confidence intervals over seeds."
    return [ReportFigure("loss_in_time", title, caption, plot_loss_in_time(comparison))]


def _pareto(comparison: Comparison) -> ReportFigure:
    title = "Final loss against bytes and time"
    if len(comparison.shown) < 2:
        return ReportFigure("pareto", title, "", None, "there is only one method", applicable=False)
    if reason := _no_traffic_reason(comparison) or (
        "" if comparison.has_simulated_time else "a run took no simulated time"
    ):
        return ReportFigure("pareto", title, "", None, reason)
    if not any(math.isfinite(sum(losses.values())) for losses in comparison.data.final_losses.values()):
        return ReportFigure("pareto", title, "", None, "no method has a final loss")
    caption = "Costs cover the whole run; lower left is better. The gray line is the Pareto front."
    return ReportFigure("pareto", title, caption, plot_pareto(comparison))


def _bytes(comparison: Comparison) -> ReportFigure:
    title = "Bytes per step by purpose"
    runs = [*comparison.first_runs.values()]
    if not all((run.timed_path / "ledger.parquet").exists() for run in runs):
        return ReportFigure("bytes_by_purpose", title, "", None, "a run has no ledger.parquet")
    if not any(sum(run.bytes_by_purpose.values()) > 0 for run in runs):
        return ReportFigure("bytes_by_purpose", title, "", None, "no run sent any bytes (one worker?)")
    axis = "mesh axis or subgroup" if comparison.has_scripts else "mesh axis"
    caption = f"Mean over steps, summed over workers. The {axis} that carries the traffic is in parentheses."
    return ReportFigure("bytes_by_purpose", title, caption, plot_bytes_by_purpose(comparison))


def _time_split(comparison: Comparison) -> ReportFigure:
    title = "Step time breakdown"
    if not comparison.has_simulated_time:
        return ReportFigure("time_split", title, "", None, "a run took no simulated time")
    caption = "Mean over steps and workers. Overlapped time is compute that hides communication."
    shown = comparison.first_runs
    if has_pipeline(shown.values()):
        caption += " A pipeline has bubbles even if communication takes no time."
    if unknown := [label for label, run in shown.items() if math.isnan(run.mean_seconds("hidden_comm_seconds"))]:
        caption += f" Overlap was not measured for {list_labels(unknown)}."
    return ReportFigure("time_split", title, caption, plot_time_split(comparison))


def _utilization(comparison: Comparison, used: UtilizationTable | None) -> ReportFigure:
    title = "Compute utilization: share of time in forward and backward passes"
    if used is None or not used.bandwidth_rows:
        reason = "utilization was not computed; simdist report does so for synchronous runs with a single bandwidth"
        if used is not None and comparison.has_scripts:
            reason = "; ".join(dict.fromkeys(used.left_out.values())) or reason
        return ReportFigure("computing_vs_bandwidth", title, "", None, reason, applicable=used is not None)
    bubbles = "pipeline bubbles, " if has_pipeline(comparison.shown_runs) else ""
    caption = (
        f"The remaining time is {bubbles}exposed communication, optimizer compute and compression. "
        "Only the bandwidth varies; each method keeps its other network settings."
    )
    curves = {row.label: row.shares for row in used.bandwidth_rows if row.label in comparison.first_runs}
    return ReportFigure("computing_vs_bandwidth", title, caption, plot_utilization_vs_bandwidth(comparison, curves))


def _nu(comparison: Comparison) -> ReportFigure:
    title = "ν: spectral norm of the update direction"
    if not any(map(has_nu, comparison.first_runs.values())):
        low_rank = any("rank_fraction" in run.scenario.get("optimizer", {}) for run in comparison.shown_runs)
        return ReportFigure("nu_vs_steps", title, "", None, _NO_NU, applicable=low_rank)
    caption = "Orthonormal factors give ν = 1; larger values mean that the update overshoots in some direction."
    return ReportFigure("nu_vs_steps", title, caption + _first_seed_note(comparison), plot_nu_vs_steps(comparison))


def _drift(comparison: Comparison) -> ReportFigure:
    title = "Drift of local state between workers"
    if not any(map(find_drift_columns, comparison.first_runs.values())):
        return ReportFigure(
            "drift_vs_steps", title, "", None, "no run logged state that differs between workers", applicable=False
        )
    caption = (
        "Error-feedback residuals and decoupled momentum differ between workers by design. Lines are means over "
        "matrices; at 1, the deviation equals the norm of the mean. If it keeps growing, periodic averaging may help."
    )
    return ReportFigure(
        "drift_vs_steps", title, caption + _first_seed_note(comparison), plot_drift_vs_steps(comparison)
    )


def _partition(comparison: Comparison) -> ReportFigure:
    title = "Who holds what"
    if not (partitions := collect_partitions(comparison)):
        return ReportFigure("data_shards", title, "", None, "no run sets workload.partition", applicable=False)
    fields = " or ".join(dict.fromkeys(partition.by for partition in partitions.values() if partition.by))
    caption = f"The training data in each data shard{f', by {fields}' if fields else ''}."
    if len(partitions) > MAX_PANELS:
        caption += f" The first {MAX_PANELS} of {len(partitions)} partitions; the table under Details has all."
    return ReportFigure("data_shards", title, caption + _first_seed_note(comparison), plot_partitions(partitions))


def _replica_drift(comparison: Comparison) -> ReportFigure:
    title = "How far replicas drift"
    if not any(map(has_replica_drift, comparison.first_runs.values())):
        return ReportFigure("replica_drift", title, "", None, "no run has replicas that differ", applicable=False)
    caption = (
        "Distance between the replicas' parameters at each evaluation, after any gossip and just before any other "
        "synchronization in that step. It grows with the local steps, the learning rate and the difference between the "
        "replicas' data."
    )
    gaps = {label: run.summary.get("spectral_gap") for label, run in comparison.first_runs.items()}
    if shown := [f"{label} {gap:.3g}" for label, gap in gaps.items() if gap is not None]:
        caption += f" Spectral gap of the gossip graph: {'; '.join(shown)}."
    return ReportFigure("replica_drift", title, caption + _first_seed_note(comparison), plot_replica_drift(comparison))


def _nu_vs_rank(comparison: Comparison) -> ReportFigure:
    title = "Geometric mismatch ν by rank"
    if (sweep := find_rank_sweep(comparison)) is None:
        return ReportFigure("nu_vs_rank", title, "", None, _NO_RANKS, applicable=False)
    if not collect_nu(sweep):
        return ReportFigure("nu_vs_rank", title, "", None, _NO_NU, applicable=sweep.key.startswith("optimizer."))
    caption = (
        "ν is the spectral norm of the update direction, pooled over matrices, logged steps and seeds. It is 1 for an "
        "orthonormal right factor and at most √r for unit-norm columns (arXiv 2605.16341)."
    )
    if not nu_bounds(sweep):
        caption += " The bound is not drawn because these runs did not log the rank of each matrix."
    return ReportFigure("nu_vs_rank", title, caption, plot_nu_vs_rank(comparison, sweep))


def _loss_by_rank(comparison: Comparison) -> ReportFigure:
    title = "Final loss against bytes, by rank"
    if (sweep := find_rank_sweep(comparison)) is None:
        return ReportFigure("loss_by_rank", title, "", None, _NO_RANKS, applicable=False)
    missing = [method.label for method in sweep.methods if not has_loss_and_traffic(method)]
    if len(missing) == len(sweep.methods):
        return ReportFigure("loss_by_rank", title, "", None, "no rank has both a final loss and traffic (one worker?)")
    caption = "Each point is one rank; lower left is better."
    if comparison.seeds > 1:
        caption += " Bars are 95% confidence intervals over seeds."
    if missing:
        caption += f" Omitted for lack of a final loss or traffic: {'; '.join(missing)}."
    return ReportFigure("loss_by_rank", title, caption, plot_loss_by_rank(comparison, sweep))


def _limit(draw: Callable[[Comparison], ReportFigure]) -> Callable[[Comparison], ReportFigure]:
    """Return ``draw`` for the methods of :func:`select_drawn`."""
    return lambda comparison: _draw_limited(comparison, lambda drawn: [draw(drawn)])[0]


def _draw_limited(comparison: Comparison, draw: Callable[[Comparison], Iterable[ReportFigure]]) -> list[ReportFigure]:
    return [replace(drawn, selection=describe_drawn(comparison)) for drawn in draw(select_drawn(comparison))]


#: the figures that need only the runs, in report order
FIGURE_BUILDERS: dict[str, Callable[[Comparison], ReportFigure]] = {
    **SCALING_FIGURES,
    LADDER_FIGURE: draw_ladder,
    "time_vs_bandwidth": _limit(draw_time_vs_bandwidth),
    SIZES_FIGURE: _limit(draw_two_sizes),
    LOSS_FIGURE: _limit(draw_loss_vs_bandwidth),
    "speedup_vs_bandwidth": _limit(draw_speedup),
    "nu_vs_rank": _nu_vs_rank,
    "loss_by_rank": _loss_by_rank,
    "best_method": draw_best_by_target,
    LINK_FIGURE: draw_best_by_link,
    "pareto": _pareto,
    "loss_vs_steps": _limit(_loss_vs_steps),
    "loss_vs_bytes": _limit(_loss_vs_bytes),
    "loss_vs_time": _limit(_loss_vs_time),
    "data_shards": _partition,
    "replica_drift": _limit(_replica_drift),
    "bytes_by_purpose": _limit(_bytes),
    "time_split": _limit(_time_split),
    "nu_vs_steps": _limit(_nu),
    "drift_vs_steps": _limit(_drift),
}


def _first_seed_note(comparison: Comparison) -> str:
    return " First seed of each method." if comparison.seeds > 1 else ""
