"""Data for the report's interactive charts (``templates/*.js``): times by target, loss curves and the step breakdown.

The rankings at the report's own bandwidths are computed here, so the page cannot disagree with ``simdist report
--target``. It ranks only the interpolated times of a link that its reader types.
The static figures remain for printing and for browsers without JavaScript.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import numpy as np

from simdist.reports.compare.comparison import OWN_NETWORK, Comparison
from simdist.reports.compare.confidence_intervals import mean_over_seeds, t_critical_value
from simdist.reports.compare.fastest_ranges import FastestRange
from simdist.reports.compare.link_map import DRAWN_LATENCIES, LATENCIES, RATES
from simdist.reports.compare.link_surface import ACCURACY, Patch
from simdist.reports.compare.loss_metrics import UNSENT_SECONDS, LossKind, loss_curve, read_paid_seconds
from simdist.reports.compare.losses_in_time import (
    choose_time_limit,
    list_time_limits,
    list_timed_methods,
    measure_one_site_loss,
)
from simdist.reports.compare.methods import Method
from simdist.reports.compare.missed_targets import find_near_misses
from simdist.reports.compare.real_size import RealSizeComparison
from simdist.reports.compare.second_size import find_second_size
from simdist.reports.compare.traffic import accumulate_slow_link_bytes
from simdist.reports.figures.bytes import traffic_name
from simdist.reports.figures.fastest_ranges import get_range_color
from simdist.reports.figures.loss import loss_limits, mean_loss_curve
from simdist.reports.figures.style import LineStyle, assign_styles, loss_label
from simdist.reports.page.headline import build_loss_cells, state_winner
from simdist.reports.page.step_timeline import summarize_trace
from simdist.reports.summary_tables.base import TIE_TOLERANCE
from simdist.storage.labels import rate_label
from simdist.storage.run_reader import Run, StepColumns
from simdist.storage.schemas import Column

#: static figures that the interactive curves replace on screen
REPLACED_FIGURES = ("loss_vs_steps", "loss_vs_bytes", "loss_vs_time")
#: maximum numbers of points per curve and of ledger rows
MAX_POINTS, MAX_LEDGER_ROWS = 300, 400
LEDGER_KEYS = ("purpose", "axis", "tensor", "codec")
#: Plotly's names of the markers in ``LINE_STYLES``
_SYMBOLS = {
    "o": "circle", "s": "square", "^": "triangle-up", "D": "diamond", "v": "triangle-down", "P": "cross", "X": "x",
    "*": "star", "<": "triangle-left", ">": "triangle-right",
}  # fmt: skip


def build_explorer_data(comparison: Comparison) -> dict[str, Any]:
    """Return JSON data for the interactive charts: loss ``curves``, time ``limits``, and breakdowns of ``steps``."""
    limits = _list_limits(comparison)
    return {
        "curves": _curves(comparison, assign_styles(comparison), limits),
        "limits": {"stops": limits, "start": limits.index(choose_time_limit(comparison))} if limits else None,
        "steps": [{"name": label, **_step_breakdown(run, comparison)} for label, run in comparison.first_runs.items()],
    }


def build_alternative_data(comparison: Comparison) -> list[dict[str, Any]]:
    """Return JSON data for each alternative that was simulated: its ``name``, its ``curves`` and its one ``stop``."""
    styles = assign_styles(comparison)
    return [
        {
            "name": name,
            "curves": _curves(other, styles, _list_limits(comparison)),
            "stop": None if other.lacks_losses else _describe_stop(other, styles),
        }
        for name, _, other, _ in comparison.alternatives
        if other
    ]


def build_target_data(comparisons: Sequence[Comparison]) -> dict[str, Any]:
    """Return JSON data for the sliders and the chart of time by bandwidth, given one comparison per target."""
    rates, styles = comparisons[0].timings.common, assign_styles(comparisons[0])
    return {
        "rates": rates,
        "tie": TIE_TOLERANCE,
        "baseline": (comparisons[0].baseline or comparisons[0].shown[0]).label,
        "styles": {label: _describe_style(one) for label, one in styles.items()},
        "stops": [_describe_stop(one, styles) for one in comparisons],
    }


def build_link_data(comparison: Comparison, losses: Sequence[float]) -> dict[str, Any] | None:
    """Return JSON data for the times on any link, given the targets of the slider; None if there are no such times."""
    if (links := comparison.link_map) is None:
        return None
    rates = comparison.timings.common
    own = comparison.shown_runs[0].bandwidth
    methods = [
        {
            "name": method.label,
            "loss": {"text": cell.text, "value": None if cell.value == math.inf else cell.value},
            "seeds": [run.seed for run in method.runs],
            "parts": [[*map(_describe_patch, patches)] for patches in times.parts],
            "targets": [*map(times.targets.get, losses)],
            "curve": times.curve,
            "paid": times.paid,
        }
        for method, cell in zip(comparison.shown, build_loss_cells(comparison), strict=True)
        if (times := links.methods.get(method.label))
    ]
    return {
        "methods": methods,
        "start": [own if own in rates else rates[0], links.latency],
        "rates": links.rates,
        "latencies": links.latencies,
        "drawnRates": links.drawn_rates,
        "drawnLatencies": links.drawn_latencies,
        "routeLinks": links.route_links,
        "accuracy": ACCURACY,
        "critical": [float(t_critical_value(freedom)) for freedom in range(1, comparison.seeds)],
    }


def build_size_data(comparisons: Sequence[Comparison]) -> dict[str, Any] | None:
    """Return ``links`` and ``targets`` for a report's second size, given one comparison per target, if it has one."""
    first = comparisons[0]
    if first.at_size is None or first.link_map is None:
        return None
    plans = first.at_size
    styles = assign_styles(first)
    by_target = [*map(find_second_size, comparisons)]
    rates = [*next(iter(plans.choices.values())).step_seconds]

    def describe_method(label: str) -> dict[str, Any]:
        multipliers = [own and own.get_multiplier(label) for own in by_target]
        steps = plans.tokens / plans.choices[label].global_batch
        return {
            "name": label,
            "seeds": [0],
            "parts": [[*map(_describe_patch, plans.surfaces[label])]],
            "targets": [[0] if one and math.isfinite(one.value) else None for one in multipliers],
            "steps": [one and one.shown * steps for one in multipliers],
            "multipliers": [{"text": one.text if one else "–", "value": None} for one in multipliers],
        }

    links = {
        "methods": [*map(describe_method, plans.surfaces)],
        "start": [plans.bandwidth, plans.latency],
        "rates": RATES,
        "latencies": LATENCIES,
        "drawnRates": [rates[0], rates[-1]],
        "drawnLatencies": DRAWN_LATENCIES,
        "accuracy": ACCURACY,
        "critical": [],
    }
    stops = [_describe_planned_stop(plans, own, styles) for own in by_target]
    return {"name": plans.model, "links": links, "targets": {"rates": rates, "stops": stops}}


def _describe_planned_stop(
    plans: RealSizeComparison, own: RealSizeComparison | None, styles: Mapping[str, LineStyle]
) -> dict[str, Any]:
    curves = own.time_curves if own else {}
    alone = [
        {"name": label, "method": plans.choices[label].method, "seconds": min(curve.values())}
        for label, curve in curves.items()
        if plans.choices[label].is_one_site
    ]
    reaching = [label for label in plans.surfaces if label in curves]
    return {
        "goal": plans.goal,
        "lines": [{"name": label, "points": _list_points(curves[label].items())} for label in reaching],
        "missed": [label for label in plans.surfaces if label not in curves],
        "alone": next(iter(alone), None),
        "ranges": [_describe_range(one, styles) for one in (own.ranges if own else ())],
    }


def _describe_range(fastest: FastestRange, styles: Mapping[str, LineStyle]) -> dict[str, Any]:
    return {
        "low": fastest.low,
        "high": fastest.high,
        "names": fastest.names,
        "color": get_range_color(fastest, styles),
        "end": fastest.end and fastest.end.text,
    }


def _describe_patch(patch: Patch) -> dict[str, Any]:
    return {"borders": patch.borders.tolist(), "planes": [[*map(_to_json, plane)] for plane in patch.planes]}


def sample_times(method: Method, tables: Mapping[Run, StepColumns], kind: LossKind) -> list[Column]:
    """Return the seconds of the points that the page shows and, if they may differ, :func:`read_paid_seconds`."""
    times = [_sample_curve(method, tables, kind, itemgetter("simulated_seconds"))]
    if any(UNSENT_SECONDS in run.steps for run in method.runs):
        times.append(_sample_curve(method, tables, kind, lambda steps: read_paid_seconds(steps, kind)))
    return times


def _sample_curve(
    method: Method, tables: Mapping[Run, StepColumns], kind: LossKind, x: Callable[[StepColumns], Column]
) -> Column:
    """Return the mean of ``x`` over seeds at the points of a method's loss curve that the page shows."""
    values = mean_loss_curve(method, tables, kind, x)[0]
    return np.asarray(values[_choose_points(len(values))])


def _choose_points(count: int) -> Any:
    return np.unique(np.linspace(0, count - 1, min(MAX_POINTS, count)).astype(int))


def _describe_stop(comparison: Comparison, styles: Mapping[str, LineStyle]) -> dict[str, Any]:
    target = comparison.target
    alone = comparison.one_site
    near = find_near_misses(comparison)
    lines: list[dict[str, Any]] = []
    for label in comparison.reaching:
        points = _list_points(comparison.time_curves[label].items())
        logs = mean_over_seeds([*comparison.network_log_times[label].values()])
        lines.append({"name": label, "points": points, "factor": _to_json(np.exp(logs.half_width))})
    for label, miss in near.items():
        points = _list_points(zip(comparison.timings.common, miss.seconds, strict=False))
        lines.append({"name": label, "points": points, "miss": miss.text})
    rated = [one.label for one in comparison.shown if not one.lacks_loss(target.kind)]
    return {
        "text": target.text,
        "goal": target.goal,
        "loss": target.plain_loss,
        "winners": [state_winner(comparison, at) for at in range(len(comparison.data.timed_networks))],
        "lines": lines,
        "missed": [label for label in rated if label not in (*comparison.reaching, *near)],
        "alone": alone and {"name": alone.label, "method": alone.method, "seconds": alone.seconds},
        "ranges": [_describe_range(one, styles) for one in comparison.ranges],
    }


def _list_points(points: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    return [(rate, float(f"{seconds:.5g}")) for rate, seconds in points]


def _describe_style(style: LineStyle) -> dict[str, Any]:
    fill = style.keywords()["markerfacecolor"]
    return {"color": style.color, "dashes": _svg_dashes(style.dashes), "symbol": _SYMBOLS[style.marker], "fill": fill}


def _list_limits(comparison: Comparison) -> list[float]:
    return list_time_limits(comparison) if list_timed_methods(comparison) else []


def _describe_one_site(comparison: Comparison, limit: float) -> dict[str, Any] | None:
    for label, (losses, is_final) in measure_one_site_loss(comparison, limit).items():
        return {"name": label, "loss": _to_json(losses.mean)[0], "isFinal": bool(is_final[0])}
    return None


def _curves(comparison: Comparison, styles: Mapping[str, LineStyle], limits: Sequence[float]) -> dict[str, Any] | None:
    if comparison.lacks_losses:
        return None
    kind = comparison.target.kind
    networks = comparison.data.timed_networks
    own = {run: {**run.steps, "slow_link_bytes": accumulate_slow_link_bytes(run)} for run in comparison.shown_runs}

    def line(method: Method) -> dict[str, Any]:
        steps, losses = mean_loss_curve(method, own, kind, itemgetter("step"))
        keep = _choose_points(len(steps))

        def sample(tables: Mapping[Run, StepColumns], column: str) -> list[float | None]:
            return _to_json(_sample_curve(method, tables, kind, itemgetter(column)))

        def find_best(steps: StepColumns) -> Column:
            rows, losses = loss_curve(steps, kind)
            best = np.full(len(steps["step"]), np.nan)
            best[rows] = np.fmin.accumulate(losses)
            return best

        times = [[*map(_to_json, sample_times(method, tables, kind))] for _, tables in networks]
        return {
            "name": method.label,
            **_describe_style(styles[method.label]),
            "loss": _to_json(losses.mean[keep]),
            "half": _to_json(losses.half_width[keep]) if losses.count > 1 else None,
            "steps": _to_json(steps[keep]),
            "bytes": sample(own, "sent_bytes_total"),
            "slowLinkBytes": sample(own, "slow_link_bytes") if comparison.data.uses_slow_links else None,
            "seconds": [own[0] for own in times],
            "paid": [own[1] for own in times] if times[0][1:] else None,
            "best": _to_json(_sample_curve(method, own, kind, find_best)),
            "isFinished": all(run.finished for run in method.runs),
            "hasBudgets": method in comparison.budgeted,
        }

    return {
        "loss": loss_label(comparison.runs, kind),
        "limits": loss_limits([*own.values()], kind),
        "target": comparison.target.plain_loss,
        "networks": ["each run's own network" if name == OWN_NETWORK else name for name, _ in networks],
        "lines": [line(method) for method in comparison.shown if not method.lacks_loss(kind)],
        "alone": [_describe_one_site(comparison, limit) for limit in limits],
    }


def _svg_dashes(dashes: Any) -> Sequence[float]:
    """Convert a Matplotlib dash pattern, in line widths, to an SVG dash array for a 2-pixel line."""
    return [] if dashes == "-" else [2 * length for length in dashes[1]]


def _to_json(values: Column) -> list[float | None]:
    """Round values to five significant digits for JSON, with None for non-finite values."""
    return [float(f"{value:.5g}") if math.isfinite(value) else None for value in values.tolist()]


def _step_breakdown(run: Run, comparison: Comparison) -> dict[str, Any]:
    rows: list[list[Any]] = []
    if (run.timed_path / "ledger.parquet").exists():
        by = run.bytes_by(*LEDGER_KEYS).items()
        rows = [[traffic_name(purpose, ""), *names, round(size, 1)] for (purpose, *names), size in by]
        if rest := rows[MAX_LEDGER_ROWS:]:
            other = [*("(other)" for _ in LEDGER_KEYS), round(math.fsum(row[-1] for row in rest), 1)]
            rows = [*rows[:MAX_LEDGER_ROWS], other]
    bandwidth = rate_label(run.bandwidth) if run.bandwidth else "the configured link rates"
    if comparison.alignment:  # no trace is simulated in memory
        bandwidth += ", with the run's own timing settings"
    trace = summarize_trace(run.timed_path / "trace.json", skip_first=run.launched)
    return {"ledger": rows, "bandwidth": bandwidth, **trace}
