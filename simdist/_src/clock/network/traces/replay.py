"""Replay of a recorded bandwidth trace on the links of a network."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Sequence

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_rate
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.bandwidth_variation import Variation, find_interval_index, match_links
from simdist._src.clock.network.traces.config import BandwidthTrace
from simdist._src.clock.network.traces.reader import LinkSeries, ParsedTrace, read_trace_file

#: (rate in bit/s, fraction of the nominal bandwidth) thresholds. Unitless values that are all below both are probably
#: in kbit/s or Mbit/s. This catches kbit/s on links from a few Mbit/s to Gbit/s, and Mbit/s on any link.
_IMPLAUSIBLE = ((1e6, 1 / 100), (1e7, 1 / 1000))


def build_trace_variation(
    trace: BandwidthTrace, links: Sequence[str], bandwidths: Floats, slow: Collection[int] = ()
) -> Variation:
    """Build the bandwidth variation that replays a trace on links with the given names and nominal bit/s.

    Args:
        slow: the indices of the links of ``network.bandwidth``, which follow a trace that names no links.

    Raises:
        InputError: if the file is missing or malformed, leaves a link down permanently, or has unitless values that are
            implausible as bit/s, or if it is unknown which links follow it.
    """
    recording = read_trace_file(trace)
    if not slow and len(set(bandwidths.tolist())) > 1 and any(track.link is None for track in recording.series):
        raise InputError(
            "network.trace.link: got null for a network whose links have different rates of their own; expected the "
            f"name or pattern of the measured links, such as {links[int(bandwidths.argmin())]!r}, or '*' for all"
        )
    return _TraceVariation(trace.path, recording, links, bandwidths, slow)


def find_replaced_links(trace: BandwidthTrace | None, links: Sequence[str], slow: Collection[int]) -> frozenset[int]:
    """Return the indices of the links whose rates a trace replaces. A trace of factors replaces none."""
    if trace is None:
        return frozenset()
    series = (track for track in read_trace_file(trace).series if track.absolute)
    return frozenset(index for track in series for index in _match(track, links, slow, trace.path))


def _match(series: LinkSeries, links: Sequence[str], slow: Collection[int], path: str) -> list[int]:
    return sorted(slow or range(len(links))) if series.link is None else match_links(series.link, links, path)


class _TraceVariation(Variation):
    def __init__(
        self, path: str, recording: ParsedTrace, links: Sequence[str], bandwidths: Floats, slow: Collection[int]
    ) -> None:
        series, self._period = recording.series, recording.period
        self._series = series
        self._times = sorted({time for track in series for time in track.times})
        self.span = self._period or self._times[-1]
        self._count = len(links)
        self._links: list[list[int]] = []
        # Per series, the divisor that converts values to factors: the nominal bandwidths, or one.
        self._divisors: list[Floats] = []
        pattern_of: dict[int, str | None] = {}
        for track in series:
            matched = _match(track, links, slow, path)
            for link in matched:
                if link in pattern_of:
                    raise InputError(
                        f"{path}: got rows for {pattern_of[link]!r} and for {track.link!r}, which both match the link "
                        f"{links[link]!r}; expected each link to match only one of them"
                    )
                pattern_of[link] = track.link
            self._links.append(matched)
            self._divisors.append(bandwidths[matched] if track.absolute else np.ones(len(matched)))
        for track, divisor in zip(series, self._divisors, strict=True):
            _check_unit(path, track, divisor)

    @property
    def nominal(self) -> Floats:
        return self._spread([max(track.values) for track in self._series])

    def shift(self, fraction: float) -> Variation | None:
        return super().shift(fraction) if any(min(track.values) < max(track.values) for track in self._series) else None

    def factors(self, now: float) -> Floats:
        time = self._times[self._change_index(now)]
        return self._spread([track.values[bisect_right(track.times, time) - 1] for track in self._series])

    def _spread(self, values: Sequence[float]) -> Floats:
        """Return the factor of each link, given a value of each series."""
        factors = np.ones(self._count)
        for value, links, divisor in zip(values, self._links, self._divisors, strict=True):
            factors[links] = value / divisor
        return factors

    def next_change(self, now: float) -> float:
        following = self._change_index(now) + 1
        if following < len(self._times):
            return self._period_start(now) + self._times[following]
        return math.inf if self._period is None else (find_interval_index(now, self._period) + 1) * self._period

    def _period_start(self, now: float) -> float:
        """Return the start time of the current repetition of the trace."""
        return 0.0 if self._period is None else find_interval_index(now, self._period) * self._period

    def _change_index(self, now: float) -> int:
        """Return the index of the latest change at or before ``now``, rounding exactly as :meth:`next_change` does."""
        start = self._period_start(now)
        return bisect_right(self._times, now, key=lambda time: start + time) - 1


def _check_unit(path: str, series: LinkSeries, bandwidths: Floats) -> None:
    """Reject unitless trace values that are so far below the link bandwidth that they must be kbit/s or Mbit/s.

    Small values are still accepted for links whose nominal bandwidth is only a few kbit/s.
    """
    highest, nominal = series.max_unitless_value, float(bandwidths.min())
    if highest > 0 and any(highest < rate and highest < share * nominal for rate, share in _IMPLAUSIBLE):
        raise InputError(
            f"{path}: got bandwidths of at most {highest:g}, which mean bit/s, for links of {format_rate(nominal)}; "
            "expected the unit beside each number (20Mbit/s), in the heading (bandwidth_mbps), or as "
            "network.trace.unit: Mbit/s, kbit/s, or bit/s if that is what they are"
        )
