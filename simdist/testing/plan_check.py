"""The comparison of a plan at its default length with the bytes that a longer run sends in each step."""

from __future__ import annotations

from collections.abc import Sequence

from simdist.planner.core import RunEstimate
from simdist.program import StepPattern

#: Steps that must follow a pattern before it is taken for the method's, since random steps can be alike by chance.
_MIN_REPEATED_STEPS = 32


def find_unplanned_pattern(estimate: RunEstimate, sent: Sequence[int]) -> StepPattern | None:
    """Return None if a plan has the start-up and the steady mean of ``sent``, and otherwise the pattern of ``sent``.

    Steps that follow no pattern, or too few to show one, give ``StepPattern(random=True)``.
    """
    first = len(estimate.startup.ends) if estimate.startup else 0
    first_bytes = estimate.startup.sent_bytes if estimate.startup else 0
    periods = (len(sent) - first) // estimate.steps
    if periods < 1:
        return StepPattern(random=True)
    steady = sum(sent[first : first + periods * estimate.steps])
    if steady == periods * estimate.ledger.total_bytes and sum(sent[:first]) == first_bytes:
        return None
    patterns = []
    for period in range(1, len(sent)):
        differing = (step for step in range(1, len(sent) - period + 1) if sent[step - 1] != sent[step - 1 + period])
        startup = max(differing, default=0)
        if len(sent) - startup - period >= _MIN_REPEATED_STEPS:
            patterns.append(StepPattern(period, startup))
    return min(patterns, key=lambda one: (one.startup + one.period, one.startup), default=StepPattern(random=True))
