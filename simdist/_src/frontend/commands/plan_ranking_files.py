"""The files of ``simdist plan --compare``: its methods as a sweep, its figure and its page."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from simdist._src.base.settings.units import format_count, format_rate, format_size, format_time
from simdist._src.extras.planner.candidates import BASELINE, OWN_METHOD
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.ranking import CURVE_FACTORS, SHOWN_ROWS, RankedMethod, Ranking
from simdist._src.extras.planner.retiming import find_one_way_latency, find_slow_link, find_slowest_rate
from simdist._src.extras.planner.setup_text import name_model
from simdist._src.frontend.commands.plan_ranking_text import (
    EQUAL_TOKENS_NOTE,
    describe_reversals,
    name_row,
)
from simdist._src.frontend.commands.plan_summary import (
    format_options,
    round_size,
)
from simdist._src.reports.compare.conditions import summarize_differences
from simdist._src.reports.compare.real_size import DEFAULT_TOKENS
from simdist._src.reports.page.template_loader import load_template
from simdist._src.runs.scenario import Sweep
from simdist._src.runs.storage.atomic import write_text_atomically


def write_ranking(
    ranking: Ranking, folder: Path, tokens: float | None, answer: Sequence[str], notes: Sequence[str]
) -> tuple[Path, Path]:
    """Write ``sweep.yaml``, the figure and the page, and return the paths of the last two.

    Args:
        answer, notes: the printed lines on the given link, which the page shows below its table.
    """
    scenario = ranking.scenario
    methods = {row.candidate.label: row.settings for row in ranking.methods}
    if OWN_METHOD in methods:
        methods[OWN_METHOD] = {key: getattr(scenario, key) for key in BASELINE} | methods[OWN_METHOD]
    sweep = Sweep(name=f"{scenario.name}-plan", base=vary_scenario(scenario, BASELINE), methods=methods)
    write_text_atomically(folder / "sweep.yaml", sweep.to_yaml())
    page = folder / "ranking.html"
    write_text_atomically(page, _render_page(ranking, tokens, answer, notes))
    return _save_figure(ranking, folder), page


def _save_figure(ranking: Ranking, folder: Path) -> Path:
    from simdist._src.reports.figures.style import save_figure
    from simdist._src.reports.figures.utilization import plot_utilization

    scenario = ranking.scenario
    network = scenario.network
    window_bytes = network.window or network.wan_window
    window = f"TCP window {format_size(window_bytes)}" if window_bytes else "default TCP window"
    window += ", equal connections" * any(row.plan.scenario.network.parallel_connections for row in ranking.rivals)
    rate, _ = find_slow_link(scenario)
    latency = find_one_way_latency(scenario)
    # The curves are keyed by the download rate, but the figure shows the slower direction.
    slowest, is_upload = find_slowest_rate(scenario)
    scale = slowest / rate
    fitting = [row for row in ranking.shown if row is not ranking.one_site]
    shown = fitting or [row for row in ranking.methods if row is not ranking.one_site][:SHOWN_ROWS]
    least = min(map(_measure_pass_days, shown))

    def normalize(method: RankedMethod) -> dict[float, float]:
        # Slower passes raise a layout's utilization. Counting only the fastest makes it proportional to throughput.
        share = least / _measure_pass_days(method) if least else 1.0
        return {scale * rate: share * utilization for rate, utilization in method.curve.items()}

    curves = {row.candidate.name: normalize(row) for row in shown}
    alone = ranking.one_site
    break_even = normalize(alone) if alone and alone.break_even_token_factor else None
    conditions = f"latency {format_time(latency)}, {window}" + ("" if fitting else "; none of these fits in memory")
    conditions = "; ".join(filter(None, [conditions, summarize_differences(ranking.differences)]))
    figure = plot_utilization(curves, slowest, ranking.utilization, conditions, break_even, is_upload)
    return save_figure(figure, folder / "utilization")[0]


def _measure_pass_days(method: RankedMethod) -> float:
    """Return the days per token that a method's workers spend in forward and backward passes."""
    return method.plan.utilisation * method.plan.count_days(1)


def _render_page(ranking: Ranking, tokens: float | None, headline: Sequence[str], notes: Sequence[str]) -> str:
    """Return a self-contained page, with a slider for the slow links' bandwidth."""
    scenario = ranking.scenario
    budget = tokens or DEFAULT_TOKENS
    rate, _ = find_slow_link(scenario)
    latency = find_one_way_latency(scenario)
    upload, is_upload = find_slowest_rate(scenario)
    methods = [
        {
            "name": name_row(method, ranking),
            "options": "" if method is ranking.one_site else format_options(method.settings),
            "memory": round_size(method.plan.memory.reserved()),
            "days_per_second": method.plan.count_days(budget) / method.plan.step_seconds,
            "seconds": [*method.step_seconds_by_rate.values()],
        }
        for method in ranking.shown
    ]
    data = {
        "methods": methods,
        "bandwidths": [_describe_rates(rate, upload if is_upload else None, factor) for factor in CURVE_FACTORS],
        "latency": format_time(float(f"{latency:.3g}")),
        "given": CURVE_FACTORS.index(1.0),
        "budget": f"{format_count(budget)} {ranking.baseline.counted[1]}",
    }
    values = {"title": name_model(scenario), "headline": headline, "notes": notes, "premise": EQUAL_TOKENS_NOTE}
    notices = [difference.describe("--set") for difference in ranking.differences]
    notices += [f"On your link: {line}" for line in describe_reversals(ranking)]
    notices += [f"On your link: {headline[0]}"] * bool(ranking.faster_alone)
    return load_template("ranking.html.j2").render(data=data, notices=notices, **values)


def _describe_rates(download: float, upload: float | None, factor: float) -> str:
    """Return the rates of a link that is ``factor`` times as fast, with their directions if the upload is slower."""
    down = format_rate(float(f"{download * factor:.3g}"))
    return down if upload is None else f"{down} down, {format_rate(float(f'{upload * factor:.3g}'))} up"
