"""The description of how a training method's operations repeat, from which a plan is extended to a whole run."""

from __future__ import annotations

import math
from typing import NamedTuple


class StepPattern(NamedTuple):
    """Which steps of a run issue the same operations. The first and the last step may always differ from the others.

    Attributes:
        period: number of steps after which the operations repeat.
        startup: number of initial steps that do not follow the period, such as an uncompressed warm-up.
        ending: number of final steps that do not follow it, such as those in which a pipeline drains.
        random: whether the periods are alike only on average, as when peers are drawn in each round.
    """

    period: int = 1
    startup: int = 0
    ending: int = 0
    random: bool = False

    def combine(self, other: StepPattern) -> StepPattern:
        """Return the pattern of steps that contain the operations of both patterns.

        >>> StepPattern(4, startup=10).combine(StepPattern(6))
        StepPattern(period=12, startup=10, ending=0, random=False)
        """
        return StepPattern(
            math.lcm(self.period, other.period),
            max(self.startup, other.startup),
            max(self.ending, other.ending),
            self.random or other.random,
        )
