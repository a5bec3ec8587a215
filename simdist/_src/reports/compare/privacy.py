"""The differential privacy of compared runs, from the ``privacy`` entries of their summaries."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from simdist._src.reports.compare.methods import Method
from simdist._src.runs.progress import format_epsilon
from simdist._src.runs.storage.labels import group_by_reason, join_labels, join_words
from simdist._src.runs.storage.run_reader import Run


class Guarantee(NamedTuple):
    """An (epsilon, delta) bound."""

    epsilon: float
    delta: float


def is_private(run: Run) -> bool:
    """Return whether a run was trained with ``privacy``, with or without an epsilon."""
    return bool(run.summary.get("privacy") or run.scenario.get("privacy"))


def find_guarantee(runs: Sequence[Run]) -> Guarantee | None:
    """Return the bound that holds for each of the runs, or None if one has no epsilon."""
    entries = [run.summary.get("privacy") or {} for run in runs]
    if any(entry.get(key) is None for entry in entries for key in Guarantee._fields):
        return None
    return Guarantee(max(entry["epsilon"] for entry in entries), max(entry["delta"] for entry in entries))


def describe_privacy(runs: Sequence[Run]) -> str:
    """Return the range of the runs' epsilons with their deltas, or an empty string if no run is private."""
    if not (known := sorted(filter(None, (find_guarantee([run]) for run in runs)))):
        return "no epsilon" if any(map(is_private, runs)) else ""
    epsilons = " to ".join(dict.fromkeys(format_epsilon(guarantee.epsilon) for guarantee in (known[0], known[-1])))
    deltas = join_words([f"{delta:g}" for delta in sorted({guarantee.delta for guarantee in known})], "or")
    scope = f" in {len(known)} of {len(runs)} runs" if len(known) < len(runs) else ""
    return f"epsilon {epsilons} at delta {deltas}{scope}"


def list_privacy_caveats(methods: Sequence[Method]) -> list[str]:
    """Return why private methods have no epsilon, and a caveat if the methods are ranked at unequal privacy."""
    reasons = {
        method.label: (run.summary.get("privacy") or {}).get("reason") or "none was recorded"
        for method in methods
        for run in method.runs
        if is_private(run) and find_guarantee([run]) is None
    }
    caveats = [
        f"No epsilon for {join_labels(labels, limit=3)}, because {reason}."
        for reason, labels in group_by_reason(reasons).items()
    ]
    if len({(is_private(method.runs[0]), find_guarantee(method.runs)) for method in methods}) > 1:
        caveats.append("The methods differ in privacy, which the rankings ignore; compare losses at equal epsilon.")
    return caveats
