"""Time-varying link bandwidth: random jitter and scheduled outages."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import reduce
from typing import Annotated

import numpy as np
from pydantic import AfterValidator

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.settings import NonNegativeInt, PositiveFloat, Settings
from simdist._src.base.settings.units import Seconds
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.lognormal import lognormal

#: Minimum period in seconds. Every bandwidth change is a simulation event, and one transfer can span many.
_MIN_PERIOD = 1e-6
#: At this sigma, half of the factors are already below 0.0003, because their mean is fixed at one.
_MAX_SIGMA = 4.0
#: Stands for the length of a random variation: about thirty years.
_ENDLESS_SECONDS = 1e9
#: The multiples of this irrational number fill the unit interval evenly.
GOLDEN_STRIDE = (math.sqrt(5) - 1) / 2


def _check_nonzero(value: float) -> float:
    if value == 0:
        raise ValueError("got 0 seconds; expected a time above zero")
    return value


def _check_period(value: float) -> float:
    if value < _MIN_PERIOD:
        raise ValueError(f"got {value:g} seconds; expected at least {_MIN_PERIOD:g}")
    return value


#: A duration above zero, in seconds.
PositiveSeconds = Annotated[Seconds, AfterValidator(_check_nonzero)]
#: The interval of a recurring change, in seconds.
Period = Annotated[PositiveSeconds, AfterValidator(_check_period)]


def _check_sigma(value: float) -> float:
    if value > _MAX_SIGMA:
        raise ValueError(
            f"got {value:g}; expected at most {_MAX_SIGMA:g}: larger values leave links effectively down most of the "
            "time"
        )
    return value


class Variation(ABC):
    """Base class for piecewise-constant factors that scale link capacities over simulated time."""

    #: The seconds that a recording covers; zero for a variation that is not recorded.
    span = 0.0

    @property
    def nominal(self) -> Floats | float:
        """The factors of undisturbed links, for which a library chooses its algorithms and channels."""
        return 1.0

    def shift(self, fraction: float) -> Variation | None:
        """Return the variation from ``fraction`` of its way on, or None if it has no effect in the long run."""
        return _ShiftedVariation(self, fraction * (self.span or _ENDLESS_SECONDS))

    @abstractmethod
    def factors(self, now: float) -> Floats:
        """Return each link's nonnegative capacity factor at time ``now`` (seconds, at least zero)."""

    @abstractmethod
    def next_change(self, now: float) -> float:
        """Return the first time after ``now`` at which a factor may change, or infinity if there is none."""


class _ShiftedVariation(Variation):
    """A variation whose time zero is at ``start`` seconds of another."""

    def __init__(self, original: Variation, start: float) -> None:
        self._original = original
        self._start = start

    @property
    def nominal(self) -> Floats | float:
        return self._original.nominal

    def factors(self, now: float) -> Floats:
        return self._original.factors(self._start + now)

    def next_change(self, now: float) -> float:
        change = self._original.next_change(self._start + now)
        shifted = change - self._start
        return shifted if self._start + shifted >= change else math.nextafter(shifted, math.inf)


class CoarseVariation(Variation):
    """A variation that changes at most twice in each ``interval`` of seconds.

    Where the original changes more often, the factors of one instant last from its first change to the interval's end.
    A mean of the factors would not do, because a transfer gets the lowest rate on its route at each instant.
    """

    def __init__(self, original: Variation, interval: float) -> None:
        self._original = original
        self._interval = interval

    @property
    def nominal(self) -> Floats | float:
        return self._original.nominal

    def factors(self, now: float) -> Floats:
        held = self._find_held(now)
        return self._original.factors(held[0] if held else now)

    def next_change(self, now: float) -> float:
        held = self._find_held(now)
        return held[1] if held else self._original.next_change(now)

    def _find_held(self, now: float) -> tuple[float, float] | None:
        """Return the instant whose factors are held at ``now``, and until when; None if the original's apply."""
        index = find_interval_index(now, self._interval)
        end = (index + 1) * self._interval
        first = self._original.next_change(index * self._interval)
        if now < first or self._original.next_change(first) >= end:
            return None
        return first + index * GOLDEN_STRIDE % 1 * (end - first), end


class CombinedVariation(Variation):
    """The product of several bandwidth variations on the same links."""

    def __init__(self, parts: Sequence[Variation]) -> None:
        self._parts = tuple(parts)
        self.span = max(part.span for part in parts)

    @property
    def nominal(self) -> Floats | float:
        return math.prod(part.nominal for part in self._parts)

    def shift(self, fraction: float) -> Variation | None:
        parts = [shifted for part in self._parts if (shifted := part.shift(fraction))]
        return CombinedVariation(parts) if parts else None

    def factors(self, now: float) -> Floats:
        first, *others = (part.factors(now) for part in self._parts)
        return reduce(np.multiply, others, first)

    def next_change(self, now: float) -> float:
        return min(part.next_change(now) for part in self._parts)


class Jitter(Settings):
    """Random bandwidth variation by a log-normal factor with mean one, resampled at a fixed interval.

    Attributes:
        sigma: standard deviation of the factor's logarithm.
        every: seconds between samples.
        seed: random seed; the same seed gives the same bandwidths at the same simulated times.
        common: whether all links share one factor instead of varying independently.
    """

    sigma: Annotated[PositiveFloat, AfterValidator(_check_sigma)]
    every: Period
    seed: NonNegativeInt = 0
    common: bool = False

    def build_variation(self, links: int) -> Variation:
        """Build the jitter process for the given number of links."""
        return _JitterVariation(self, links)


class _JitterVariation(Variation):
    def __init__(self, settings: Jitter, links: int) -> None:
        self._settings = settings
        self._links = links

    def factors(self, now: float) -> Floats:
        # A counter-based generator gives random access to intervals, so simulating a step again yields the same
        # factors. The counter's second word is the interval; its first word counts draws.
        interval = np.random.Philox(key=self._settings.seed, counter=[0, self._interval(now), 0, 0])
        count = 1 if self._settings.common else self._links
        return np.broadcast_to(lognormal(np.random.Generator(interval), self._settings.sigma, count), (self._links,))

    def next_change(self, now: float) -> float:
        return (self._interval(now) + 1) * self._settings.every

    def _interval(self, now: float) -> int:
        return find_interval_index(now, self._settings.every)


def find_interval_index(now: float, length: float) -> int:
    """Return k such that ``k * length <= now < (k + 1) * length`` holds exactly in floating point."""
    index = math.floor(now / length)
    while index * length > now:
        index -= 1
    while (index + 1) * length <= now:
        index += 1
    return index


class Outage(Settings):
    """A period during which links are down and their transfers stall.

    Attributes:
        start: start time in simulated seconds since the beginning of the run.
        duration: length of the outage in seconds.
        link: link name or glob pattern, such as ``"host0->*"`` (all links out of host0) or ``"*"`` (all links).
    """

    start: Seconds
    duration: PositiveSeconds
    link: str = "*"


class OutageVariation(Variation):
    """A bandwidth variation that scales a link by zero during its outages and by one otherwise.

    Raises:
        InputError: if an outage matches no link.
    """

    def __init__(self, outages: Sequence[Outage], links: Sequence[str]) -> None:
        self._spans = [
            (outage.start, outage.start + outage.duration, match_links(outage.link, links, "network.outages"))
            for outage in outages
        ]
        self._count = len(links)
        self._changes = sorted({time for start, end, _ in self._spans for time in (start, end)})

    def shift(self, fraction: float) -> None:
        return None

    def factors(self, now: float) -> Floats:
        factors = np.ones(self._count)
        for start, end, down in self._spans:
            if start <= now < end:
                factors[down] = 0.0
        return factors

    def next_change(self, now: float) -> float:
        index = bisect_right(self._changes, now)
        return self._changes[index] if index < len(self._changes) else math.inf


def match_links(pattern: str, links: Sequence[str], where: str) -> list[int]:
    """Return the indices of the links that match a name or glob pattern.

    Args:
        pattern: a link name, or a pattern with ``*`` and ``?``.
        links: names of all links.
        where: the setting or file that contains the pattern, for the error message.

    Raises:
        InputError: if no link matches.
    """
    indices = [index for index, link in enumerate(links) if link == pattern or fnmatchcase(link, pattern)]
    if not indices:
        raise InputError(
            f"{where}: got the link {pattern!r}, which is not in this network; expected a name such as {links[0]!r} "
            f"or, for several links, a pattern with *.{suggest(pattern, links)}"
        )
    return indices
