"""The page of ``simdist plan --compare``: the ranking, with sliders for the slow links' bandwidth and latency."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from simdist.commands.plan_conditions import describe_reversals
from simdist.commands.plan_summary import format_options, round_size
from simdist.planner.latency_curves import TOLERANCE, list_latency_factors
from simdist.planner.ranking import CURVE_FACTORS, RankedMethod, Ranking
from simdist.planner.retiming import find_slow_link, find_slowest_rate
from simdist.results.compare.real_size import DEFAULT_TOKENS
from simdist.results.io.atomic import write_text_atomically
from simdist.results.reporting.template_loader import load_template
from simdist.units import format_count, format_rate, format_time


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
    upload, is_upload = find_slowest_rate(scenario)
    latencies = list_latency_factors(scenario)
    methods = [
        {
            "name": name,
            "options": "" if method is ranking.one_site else format_options(method.settings),
            "competes": not method.candidate.is_large_batch,
            "memory": round_size(method.plan.memory.reserved()),
            "days_per_second": method.plan.count_days(budget) / method.plan.step_seconds,
            "seconds": [times[factor] for factor in latencies],
        }
        for name, method, times in rows
    ]
    data = {
        "methods": methods,
        "bandwidths": [_describe_rates(rate, upload if is_upload else None, factor) for factor in CURVE_FACTORS],
        "latencies": [format_time(float(f"{latency * factor:.3g}")) for factor in latencies],
        "given": [CURVE_FACTORS.index(1.0), latencies.index(1.0)],
        "budget": f"{format_count(budget)} {ranking.baseline.counted[1]}",
    }
    values = {"title": scenario.name, "headline": headline, "notes": notes, "tolerance": TOLERANCE}
    notices = [difference.describe("--set") for difference in ranking.differences]
    notices += [f"On your link: {line}" for line in describe_reversals(ranking)]
    write_text_atomically(path, load_template("ranking.html.j2").render(data=data, notices=notices, **values))


def _describe_rates(download: float, upload: float | None, factor: float) -> str:
    """Return the rates of a link that is ``factor`` times as fast, with their directions if the upload is slower."""
    down = format_rate(float(f"{download * factor:.3g}"))
    return down if upload is None else f"{down} down, {format_rate(float(f'{upload * factor:.3g}'))} up"
