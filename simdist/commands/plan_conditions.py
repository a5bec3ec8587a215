"""The sentences that qualify the winner of ``simdist plan --compare``: its conditions, margin and reversals."""

from __future__ import annotations

from simdist.commands.plan_summary import format_options
from simdist.network.link_settings import CONNECTIONS_KEY
from simdist.planner.ranking import ONE_SITE, Ranking
from simdist.reports.compare.margins import Margin
from simdist.settings.units import format_days
from simdist.storage.labels import join_words, quote_label


def describe_conditions(ranking: Ranking, tokens: float | None) -> list[str]:
    """Return the lines on a start-up that costs the winner its lead, and on conditions that are or were not equal."""
    lines = [*_describe_startup(ranking, tokens), *(difference.describe("--set") for difference in ranking.differences)]
    if any(CONNECTIONS_KEY in method.settings for method in ranking.rivals):
        lines.append(
            f"For equal connections, every row has as many TCP windows as the one with the most ({CONNECTIONS_KEY}); "
            f"--set {CONNECTIONS_KEY}=1 prevents that."
        )
    return lines


def _describe_startup(ranking: Ranking, tokens: float | None) -> list[str]:
    """Rows are ordered by their steady steps, so say if another row finishes the budget sooner."""
    winner = ranking.tied[0]
    if tokens is None or winner.plan.startup is None or not ranking.rivals:
        return []
    first = min(ranking.rivals, key=lambda method: method.plan.count_days(tokens))
    if first is winner:
        return []
    times = [format_days(method.plan.count_days(tokens)) for method in (first, winner)]
    return [f"Its start-up reverses this: {_name(first.candidate.label)} takes {times[0]}, against {times[1]}."]


def describe_margin(ranking: Ranking, margin: Margin | None) -> list[str]:
    """Return the line on the winner's lead, and on the bytes that a rival would have to save."""
    if margin is None:
        return []
    clauses = margin.describe(is_range=False).replace("×", "x")  # as in a plan's other ratios
    return [f"Lead: {_name(ranking.tied[0].candidate.label)} is {clauses}."]


def describe_reversals(ranking: Ranking) -> list[str]:
    """Return a line for a larger batch, for longer intervals and for TF32, if another method wins with them."""
    winners = join_words([_name(method.candidate.label) for method in ranking.tied], limit=3)
    lines = []
    for reversal in ranking.reversals:
        options = format_options(reversal.settings)
        cause = f"A longer interval reverses this: with {options}"
        if reversal.change == "tf32":
            cause = f"Faster float32 matmuls reverse this: with {options}"
        if reversal.change == "batch":
            sizes = f"{reversal.global_batch:,} {ranking.baseline.counted[1]} per step"
            cause = f"A larger batch reverses this: at {sizes} instead of {ranking.baseline.global_batch:,} ({options})"
        lines.append(f"{cause}, {_name(reversal.method)} has {reversal.speedup:.3g}x the throughput of {winners}.")
    return lines


def _name(label: str) -> str:
    return "one site alone" if label == ONE_SITE else quote_label(label)
