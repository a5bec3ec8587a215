"""Where each compressed method stops beating the best method without compression."""

from __future__ import annotations

from simdist._src.reports.compare.comparison import MAX_SHOWN_METHODS, Comparison
from simdist._src.reports.compare.conditions import TOLERANCE
from simdist._src.reports.compare.fastest_ranges import Crossover
from simdist._src.reports.compare.race import Race


def choose_reference_method(comparison: Comparison) -> str | None:
    """Return, of the methods that send at least as much as the first, the fastest on the fastest link.

    None if none of them reaches the target, or if there are more methods than a figure draws.
    """
    race = comparison.race_across_sites
    sent = next(iter(comparison.data.traffic.values()))
    least = (1 - TOLERANCE) * sent[comparison.shown[0].label]
    seconds = {label: curve[race.rates[-1]] for label, curve in race.curves.items() if sent[label] >= least}
    return min(seconds, key=seconds.__getitem__) if seconds and len(sent) <= MAX_SHOWN_METHODS else None


def list_duels(race: Race, reference: str | None) -> list[Race]:
    """Return the race of each other method against ``reference``."""
    if reference is None or reference not in race.curves:
        return []
    return [race.select({label, reference}) for label in race.curves if label not in (reference, *race.one_site)]


def find_break_evens(race: Race, reference: str | None) -> list[Crossover]:
    """Return the crossovers below which methods beat ``reference``, the highest first."""
    found = [crossover for duel in list_duels(race, reference) for crossover in duel.crossovers[-1:]]
    return sorted(
        (crossover for crossover in found if crossover.above == reference and crossover.low),
        key=lambda crossover: -crossover.rate,
    )
