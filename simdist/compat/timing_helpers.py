"""Released functions that the timing model no longer calls."""

from __future__ import annotations

from collections.abc import Sequence

from simdist.communication.algorithms.base import Rounds
from simdist.network.network import Network
from simdist.timing.collectives.segments import split_round
from simdist.timing.collectives.uncontended import CollectiveProgress, simulate_round


def simulate_uncontended(network: Network, group: Sequence[int], rounds: Rounds, course: CollectiveProgress) -> float:
    """Return the seconds that one process group needs for ``rounds`` on an idle network, given a new ``course``."""
    for transfers, repeat in rounds:
        parts = split_round(transfers, course.in_flight)
        course.repeat_round([simulate_round(network, [group], part) for part in parts], repeat)
    return float(course.end_times[0])
