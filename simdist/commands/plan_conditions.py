"""The sentences that qualify the winner of ``simdist plan --compare``: its conditions, margin and reversals."""

from __future__ import annotations

from simdist.commands.plan_summary import format_options
from simdist.planner.ranking import ONE_SITE, Ranking
from simdist.results.compare.labels import join_labels, quote_label
from simdist.results.compare.link_use import CONNECTIONS_KEY
from simdist.results.compare.margins import Margin


def describe_conditions(ranking: Ranking) -> list[str]:
    """Return the lines on the conditions that differ between the rows, and on those that were made equal."""
    lines = [difference.describe("--set") for difference in ranking.differences]
    if any(CONNECTIONS_KEY in method.settings for method in ranking.rivals):
        lines.append(
            f"For equal connections, every row has as many TCP windows as AdamW's buckets ({CONNECTIONS_KEY}); "
            f"--set {CONNECTIONS_KEY}=1 prevents that."
        )
    return lines


def describe_margin(ranking: Ranking, margin: Margin | None) -> list[str]:
    """Return the line on the winner's lead, and on the bytes that a rival would have to save."""
    if margin is None:
        return []
    return [f"Lead: {_name(ranking.tied[0].candidate.label)} is {margin.describe(is_range=False)}."]


def describe_reversals(ranking: Ranking) -> list[str]:
    """Return a line for a larger batch and for longer intervals, if another method wins with them."""
    winners = join_labels((method.candidate.label for method in ranking.tied), limit=2)
    winners = _name(ranking.tied[0].candidate.label) if len(ranking.tied) == 1 else winners
    lines = []
    for reversal in ranking.reversals:
        options = format_options(reversal.settings)
        cause = f"A longer interval reverses this: with {options}"
        if reversal.change == "batch":
            sizes = f"{reversal.global_batch:,} {ranking.baseline.counted[1]} per step"
            cause = f"A larger batch reverses this: at {sizes} instead of {ranking.baseline.global_batch:,} ({options})"
        lines.append(f"{cause}, {_name(reversal.method)} has {reversal.speedup:.3g}x the throughput of {winners}.")
    return lines


def _name(label: str) -> str:
    return "one site alone" if label == ONE_SITE else quote_label(label)
