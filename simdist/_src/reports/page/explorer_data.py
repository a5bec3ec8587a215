"""Data for the report's interactive charts (``templates/*.js``): times by target, loss curves and the step breakdown.

The page gets the races that the report decides, with their uncertainties, and applies the same rule to its reader's
link. The static figures remain for printing and for browsers without JavaScript.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from statistics import fmean
from typing import Any

import numpy as np

from simdist._src.base.settings.units import parse_time
from simdist._src.reports.compare.break_evens import choose_reference_method
from simdist._src.reports.compare.comparison import OWN_RATE, Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.confidence_intervals import mean_over_seeds
from simdist._src.reports.compare.interpolation import TimeCurve
from simdist._src.reports.compare.link_map import DRAWN_LATENCIES, LATENCIES, RATES, find_smooth_latencies
from simdist._src.reports.compare.link_surface import ACCURACY, Patch
from simdist._src.reports.compare.loss_metrics import UNSENT_SECONDS, LossKind, loss_curve, read_paid_seconds
from simdist._src.reports.compare.losses_in_time import (
    choose_time_limit,
    list_time_limits,
    list_timed_methods,
    measure_one_site_loss,
)
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.missed_targets import find_near_misses
from simdist._src.reports.compare.one_site import name_one_site
from simdist._src.reports.compare.race import MAX_INTERVAL, MAX_RANGES, MIN_WIN, Race
from simdist._src.reports.compare.second_size import find_second_size
from simdist._src.reports.compare.timings import mean_step_seconds
from simdist._src.reports.compare.token_multipliers import choose_reference, get_baseline
from simdist._src.reports.compare.traffic import accumulate_slow_link_bytes
from simdist._src.reports.compare.uncertainty import decide_losses
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.reports.figures.bytes import traffic_name
from simdist._src.reports.figures.loss import loss_limits, mean_loss_curve
from simdist._src.reports.figures.style import LineStyle, assign_styles, loss_label
from simdist._src.reports.page.headline import build_loss_cells
from simdist._src.reports.page.step_timeline import summarize_timeline
from simdist._src.runs.storage.labels import quote_label, rate_label
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column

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
    styles = assign_styles(comparison)
    limits = _list_limits(comparison)
    return {
        "rates": comparison.timings.common,
        "styles": {label: _describe_style(style) for label, style in styles.items()},
        "baseline": (comparison.baseline or comparison.shown[0]).label,
        "ranges": {"resolution": RESOLUTION, "maxInterval": MAX_INTERVAL, "minWin": MIN_WIN, "most": MAX_RANGES},
        "curves": _curves(comparison, styles, limits),
        "limits": _describe_limits(comparison, limits) if limits else None,
        "steps": [{"name": label, **_step_breakdown(run, comparison)} for label, run in comparison.first_runs.items()],
    }


def _describe_limits(comparison: Comparison, limits: list[float]) -> dict[str, Any]:
    """Return the time limits, and the uncertainty of the final losses, which also stands for that of earlier ones."""
    ranking = decide_losses(comparison.data.final_losses)
    uncertainty = _describe_uncertainty(ranking.names, ranking.half_widths)
    return {"stops": limits, "start": limits.index(choose_time_limit(comparison)), "uncertainty": uncertainty}


def _describe_uncertainty(names: Sequence[str], half_widths: Column) -> dict[str, Any]:
    return {"names": [*names], "halfWidths": half_widths.round(7).tolist()}


def build_alternative_data(comparison: Comparison, losses: Sequence[float]) -> list[dict[str, Any]]:
    """Return JSON data for each alternative that was simulated: its ``name``, ``latency``, ``curves`` and ``stops``.

    At other targets than the report's, the page uses the uncertainties of the stated assumptions, which hardly differ.
    """
    styles = assign_styles(comparison)
    links = comparison.link_map

    def find_latency(changes: Mapping[str, Any]) -> float | None:
        if links is None or links.route_links is None:
            return None
        setting = changes.get("network.latency")
        return links.latency if setting is None else links.route_links * parse_time(setting)

    return [
        {
            "name": name,
            "latency": find_latency(changes),
            "curves": _curves(other, styles, _list_limits(comparison)),
            "stops": [describe_stop(stop, has_uncertainty=stop is other) for stop in other.vary_target(losses)] or None,
        }
        for name, changes, other, _ in comparison.alternatives
        if other
    ]


def build_link_data(comparison: Comparison, losses: Sequence[float]) -> dict[str, Any] | None:
    """Return JSON data for the times on any link, given the targets of the slider; None if there are no such times."""
    if (links := comparison.link_map) is None:
        return None
    rates = comparison.timings.common
    own = comparison.shown_runs[0].bandwidth

    def time_step(method: Method) -> TimeCurve:
        networks = comparison.timings.list_simulated(method).items()
        return {rate: fmean(mean_step_seconds(*pair) for pair in tables.items()) for rate, tables in networks}

    methods = [
        {
            **_describe_fit(method.label, time_step(method), times.parts, links.latency),
            "targets": [*map(times.targets.get, losses)],
            "curve": times.curve,
            "paid": times.paid,
        }
        for method in comparison.shown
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
    }


def build_size_data(comparisons: Sequence[Comparison]) -> dict[str, Any] | None:
    """Return ``links``, ``rates`` and ``stops`` of a report's second size, if any, given a comparison per target."""
    first = comparisons[0]
    if first.at_size is None or first.link_map is None:
        return None
    plans = first.at_size
    rates = plans.rates
    links = {
        "methods": [
            _describe_fit(label, plans.choices[label].step_seconds, [patches], plans.latency)
            for label, patches in plans.surfaces.items()
        ],
        "start": [plans.bandwidth, plans.latency],
        "rates": RATES,
        "latencies": LATENCIES,
        "drawnRates": [rates[0], rates[-1]],
        "drawnLatencies": DRAWN_LATENCIES,
        "accuracy": ACCURACY,
    }
    planned = [stop.target.text for stop in comparisons if find_second_size(stop)]
    stops = [_describe_planned_stop(stop, planned) for stop in comparisons]
    return {"name": plans.model, "links": links, "rates": rates, "stops": stops}


def _describe_planned_stop(comparison: Comparison, planned: Sequence[str]) -> dict[str, Any]:
    """Return the plans' race with the token multipliers of the comparison's target, or else the targets ``planned``."""
    if (plans := find_second_size(comparison)) is None:
        baseline = quote_label(get_baseline(comparison).label)
        obstacle = f"A plan counts tokens as multiples of {baseline}'s, which has no time to {comparison.target.goal}."
        if planned:
            span = f"a target from {planned[0]} to {planned[-1]}" if planned[1:] else f"the target {planned[0]}"
            obstacle += f" Choose {span}."
        return {"goal": "", "obstacle": obstacle, "lines": [], "uncertainty": _describe_uncertainty([], np.zeros(0))}
    race = plans.race
    labels = [label for label in (*race.curves, *race.bounds) if label in (*plans.surfaces, *race.one_site)]
    lines = [
        _describe_line(race, label, {"text": plans.get_multiplier(label).text, "value": None})
        | {"isAtMost": plans.get_multiplier(label).bound == "upper"}
        | ({"method": plans.choices[label].method} if label in race.one_site else {})
        | ({"miss": "not as measured"} if label in race.bounds and label in plans.changed_methods else {})
        for label in labels
    ]
    methods = [*plans.multipliers]
    return {
        "goal": f"{plans.goal}, as scaled from {choose_reference(comparison)[0].goal}",
        "lines": lines,
        "reference": choose_reference_method(comparison),
        "uncertainty": _describe_uncertainty(methods, plans.uncertainty.select(methods)),
        "interval": plans.uncertainty.name,
    }


def _describe_line(race: Race, label: str, cost: Mapping[str, Any]) -> dict[str, Any]:
    """Return a choice's times or their lower bound, if it has either, and the ``cost`` that its table shows.

    Its ratio to the choices ``bounded`` is only a bound.
    """
    curve = race.curves.get(label) or race.bounds.get(label)
    is_missed = label not in race.curves
    rivals = () if is_missed else race.curves
    bounded = [rival for rival in rivals if race.uncertainty and race.uncertainty.find_bound(label, rival)]
    points = curve and _list_points(curve)
    return {"name": label, "points": points, "isMissed": is_missed, "bounded": bounded, "cost": cost}


def _list_points(curve: TimeCurve) -> list[tuple[float, float]]:
    return [(rate, float(f"{seconds:.8g}")) for rate, seconds in curve.items()]


def _describe_fit(label: str, step: TimeCurve, parts: Sequence[Sequence[Patch]], latency: float) -> dict[str, Any]:
    """Return a method's simulated ``step`` times at a latency, and the patches that extend its times to other links."""
    return {
        "name": label,
        "step": _list_points(step),
        "parts": [[*map(_describe_patch, patches)] for patches in parts],
        "smooth": find_smooth_latencies(chain(*parts), latency),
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


def describe_stop(comparison: Comparison, has_uncertainty: bool = True) -> dict[str, Any]:
    """Return JSON data for the race at one target."""
    target = comparison.target
    race = comparison.race
    costs = {
        label: {"text": cell.text, "value": None if cell.value == math.inf else cell.value}
        for label, cell in zip(comparison.first_runs, build_loss_cells(comparison), strict=True)
    }
    lines = []
    if (alone := comparison.one_site) is not None:
        lines.append(_describe_line(race, alone.label, costs[alone.method]) | {"method": alone.method})
    near = find_near_misses(comparison)
    for label in (method.label for method in comparison.shown if not method.lacks_loss(target.kind)):
        line = _describe_line(race, label, costs[label])
        if label in near and label in race.bounds:
            line["miss"] = near[label].text
        elif label in race.curves and len(logs := [*comparison.network_log_times[label].values()]) > 1:
            line["factor"] = round(float(np.exp(mean_over_seeds(logs).half_width.max())), 4)
        lines.append(line)
    methods = [*comparison.first_runs]
    upper_bounds = comparison.upper_bounds
    return {
        "text": target.text,
        "goal": target.goal,
        "loss": target.plain_loss,
        "lines": [line | {"isAtMost": line["name"] in upper_bounds} for line in lines],
        "reference": choose_reference_method(comparison),
        "interval": comparison.uncertainty.name,
        "uncertainty": _describe_uncertainty(methods, comparison.uncertainty.select(methods))
        if has_uncertainty
        else None,
    }


def _describe_style(style: LineStyle) -> dict[str, Any]:
    fill = style.keywords()["markerfacecolor"]
    return {"color": style.color, "dashes": _svg_dashes(style.dashes), "symbol": _SYMBOLS[style.marker], "fill": fill}


def _list_limits(comparison: Comparison) -> list[float]:
    return list_time_limits(comparison) if list_timed_methods(comparison) else []


def _describe_one_site(comparison: Comparison, limit: float) -> dict[str, Any] | None:
    for label, (losses, is_final) in measure_one_site_loss(comparison, limit).items():
        [method] = [choice for choice in comparison.alone if name_one_site(choice) == label]
        return {"name": label, "method": method, "loss": _to_json(losses.mean)[0], "isFinal": bool(is_final[0])}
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

        simulated = comparison.timings.list_simulated(method) or {OWN_RATE: comparison.timings.own}
        times = [[*map(_to_json, sample_times(method, tables, kind))] for tables in simulated.values()]
        return {
            "name": method.label,
            **_describe_style(styles[method.label]),
            "loss": _to_json(losses.mean[keep]),
            "half": _to_json(losses.half_width[keep]) if losses.count > 1 else None,
            "steps": _to_json(steps[keep]),
            "bytes": sample(own, "sent_bytes_total"),
            "slowLinkBytes": sample(own, "slow_link_bytes") if comparison.data.uses_slow_links else None,
            "rates": [*simulated],
            "seconds": [pair[0] for pair in times],
            "paid": [pair[1] for pair in times] if times[0][1:] else None,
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
    if comparison.alignment:  # the timeline keeps the run's own
        bandwidth += ", with the run's own timing settings"
    return {"ledger": rows, "bandwidth": bandwidth, **summarize_timeline(run)}
