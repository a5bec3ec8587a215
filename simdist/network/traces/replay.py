"""Links whose bandwidth follows a recording."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from simdist.errors import InputError
from simdist.network.array_types import Floats
from simdist.network.bandwidth_variation import Variation, interval_of, matching
from simdist.network.traces.config import Trace
from simdist.network.traces.reader import Recording, Series, read_recording
from simdist.units import format_rate

#: recorded numbers of no declared unit are meant in kbit/s or Mbit/s if they are all below a rate (bit/s) and below a
#: share of their links' own bandwidth: in kbit/s a link of a few Mbit/s to Gbit/s, in Mbit/s any
_IMPLAUSIBLE = ((1e6, 1 / 100), (1e7, 1 / 1000))


def traced(trace: Trace, links: Sequence[str], bandwidths: Floats) -> Variation:
    """Return the variation of the named links, whose own bandwidths (bit/s) are given.

    Raises:
        InputError: when the file is missing, is no such table, would leave a link down for ever, or has numbers
            that cannot be bit/s on these links.
    """
    return _Traced(trace.path, read_recording(trace), links, bandwidths)


class _Traced(Variation):
    def __init__(self, path: str, recording: Recording, links: Sequence[str], bandwidths: Floats) -> None:
        series, self._period = recording.series, recording.period
        self._series = series
        self._times = sorted({time for one in series for time in one.times})
        self._count = len(links)
        self._links: list[list[int]] = []
        # what a value is divided by, per series: the links' own bandwidths or one
        self._whole: list[Floats] = []
        named: dict[int, str] = {}
        for one in series:
            found = matching(one.link, links, path)
            for link in found:
                if link in named:
                    raise InputError(
                        f"{path}: got rows for {named[link]!r} and for {one.link!r}, which both mean the link "
                        f"{links[link]!r}; expected each link in one of them"
                    )
                named[link] = one.link
            self._links.append(found)
            self._whole.append(bandwidths[found] if one.absolute else np.ones(len(found)))
        for one, whole in zip(series, self._whole, strict=True):
            _check_unit(path, one, whole)

    def factors(self, now: float) -> Floats:
        place = self._times[self._place(now)]
        factors = np.ones(self._count)
        for one, links, whole in zip(self._series, self._links, self._whole, strict=True):
            factors[links] = one.values[bisect_right(one.times, place) - 1] / whole
        return factors

    def next_change(self, now: float) -> float:
        following = self._place(now) + 1
        if following < len(self._times):
            return self._start(now) + self._times[following]
        return math.inf if self._period is None else (interval_of(now, self._period) + 1) * self._period

    def _start(self, now: float) -> float:
        """Return when the present repetition began."""
        return 0.0 if self._period is None else interval_of(now, self._period) * self._period

    def _place(self, now: float) -> int:
        """Return which of the times was the last to come, by the very sums that :meth:`next_change` gives."""
        start = self._start(now)
        return bisect_right(self._times, now, key=lambda time: start + time) - 1


def _check_unit(path: str, series: Series, bandwidths: Floats) -> None:
    """Refuse numbers that are meant in kbit/s or Mbit/s.

    Read as bit/s these are a thousand or a million times too small. A slow network of a few kbit/s keeps its small
    numbers.
    """
    most, own = series.assumed, float(bandwidths.min())
    if most > 0 and any(most < rate and most < share * own for rate, share in _IMPLAUSIBLE):
        raise InputError(
            f"{path}: got bandwidths of at most {most:g}, which mean bit/s, for links of {format_rate(own)}; expected "
            "the unit beside each number (20Mbit/s), in the heading (bandwidth_mbps), or as network.trace.unit: "
            "Mbit/s, kbit/s, or bit/s if that is what they are"
        )
