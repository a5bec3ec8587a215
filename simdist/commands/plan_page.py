"""The page of ``simdist plan --compare``: the ranking, with sliders for the slow links' bandwidth and latency."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from simdist.commands.plan_summary import format_options, round_size
from simdist.planner.latency_curves import TOLERANCE, list_latency_factors
from simdist.planner.ranking import CURVE_FACTORS, RankedMethod, Ranking
from simdist.planner.retiming import find_slow_link
from simdist.results.io.atomic import write_text_atomically
from simdist.results.reporting.template_loader import load_template
from simdist.units import format_count, format_rate, format_time

#: The budget for which the page shows days if the user gave none.
DEFAULT_TOKENS = 100e9


def write_ranking_page(
    ranking: Ranking,
    rows: Sequence[tuple[str, RankedMethod, Mapping[float, Sequence[float]]]],
    path: Path,
    tokens: float | None,
    headline: Sequence[str],
    notes: Sequence[str],
) -> None:
    """Write a self-contained page.

    Args:
        rows: each method to show, with its name and its step times by latency factor.
        headline, notes: the printed lines on the given link, which the page shows below its table.
    """
    scenario = ranking.scenario
    budget = tokens or DEFAULT_TOKENS
    rate, latency = find_slow_link(scenario)
    latencies = list_latency_factors(scenario)
    methods = [
        {
            "name": name,
            "options": "" if method is ranking.one_site else format_options(method.settings),
            "memory": round_size(method.plan.memory.reserved()),
            "days_per_second": method.plan.count_days(budget) / method.plan.step_seconds,
            "seconds": [times[factor] for factor in latencies],
        }
        for name, method, times in rows
    ]
    data = {
        "methods": methods,
        "bandwidths": [format_rate(float(f"{rate * factor:.3g}")) for factor in CURVE_FACTORS],
        "latencies": [format_time(float(f"{latency * factor:.3g}")) for factor in latencies],
        "given": [CURVE_FACTORS.index(1.0), latencies.index(1.0)],
        "budget": f"{format_count(budget)} {ranking.baseline.counted[1]}",
    }
    values = {"title": scenario.name, "headline": headline, "notes": notes, "tolerance": TOLERANCE}
    write_text_atomically(path, load_template("ranking.html.j2").render(data=data, **values))
