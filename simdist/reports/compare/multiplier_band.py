"""A method's token multiplier with its sensitivity band, and a trend that leaves that band."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

#: The factor by which a sensitivity band is widened at both ends.
BAND_WIDENING = 1.1


@dataclass(frozen=True)
class TokenMultiplier:
    """The tokens that a method needs for the baseline's loss, over the baseline's.

    Attributes:
        value: the geometric mean over seeds; infinite if a seed never reaches the loss.
        by_seed: each seed's multiplier; infinite if it never reaches the loss.
        source: ``budgets`` if it is read from the final losses of finished budgets, ``curves`` if from losses in the
            middle of a run, whose schedule has not ended, and ``given`` if the user specified it.
        bound: ``upper`` if a seed's first loss already beats the baseline's, so that the multiplier is at most
            ``limit``. ``lower`` if a seed's last loss misses it, so that it is above ``limit``. Otherwise None.
        limit: the bound, for which a seed that misses the loss counts with all its tokens; None without a bound.
        is_baseline: whether this is the method to which the others refer.
        overshoot: the logarithm of the factor by which an upper bound may exceed the truth.
    """

    value: float
    by_seed: Mapping[int, float] = field(default_factory=dict)
    source: Literal["budgets", "curves", "given"] = "given"
    bound: Literal["upper", "lower"] | None = None
    limit: float | None = None
    is_baseline: bool = False
    overshoot: float = 0.0

    @property
    def band(self) -> tuple[float, float]:
        """The sensitivity band: from the seeds' multipliers to 1, widened by :data:`BAND_WIDENING` at both ends.

        On published ladders, differences between tuned methods mostly shrink with size. This is no confidence interval.
        The baseline is 1 by definition.

        >>> TokenMultiplier(2.0, {0: 1.0, 1: 4.0}).band
        (0.9090909090909091, 4.4)
        """
        if self.is_baseline:
            return 1.0, 1.0
        values = [1.0, self.value, *self.by_seed.values()]
        return min(values) / BAND_WIDENING, max(values) * BAND_WIDENING

    @property
    def shown(self) -> float:
        """The multiplier or its bound, which is finite."""
        return self.limit or self.value

    @property
    def text(self) -> str:
        """The multiplier or its bound, such as ``1.24×`` or ``over 2.00×``."""
        if self.bound is None:
            return f"{self.value:.2f}×"
        return f"{'at most' if self.bound == 'upper' else 'over'} {self.limit:.2f}×"


class Trend(NamedTuple):
    """A multiplier has left the band that it had as ``smaller``, at fewer ``parameters``, upward or downward."""

    parameters: int
    smaller: TokenMultiplier
    is_rising: bool
