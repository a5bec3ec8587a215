"""Measured times of encoding and decoding communication payloads, which replace the roofline estimate."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from simdist._src.clock.communication.descriptors import ComputeOp

#: Sorted (total elements, seconds) measurements.
Measurements: TypeAlias = "tuple[tuple[float, float], ...]"


@dataclass(frozen=True)
class CodecTimes:
    """Times that a worker with relative speed 1 takes to encode and decode communication payloads.

    Attributes:
        measured: measurements by codec name and direction (``encode`` or ``decode``). ``topk`` matches any settings,
            ``topk()`` the defaults, and ``topk(k=4)`` exactly those settings.
        free: if true, unmeasured codecs and gradient compression take no time; otherwise their time is estimated from
            the device.
    """

    measured: Mapping[tuple[str, str], Measurements]
    free: bool = False

    def seconds(self, op: ComputeOp) -> float | None:
        """Return the seconds of an encode, decode or compression operation, or None to use the roofline estimate."""
        if not op.numbers:
            return None
        exact = op.what if "(" in op.what else f"{op.what}()"
        for name in (exact, op.what.partition("(")[0]):
            points = self.measured.get((name, op.purpose))
            if points is not None:
                return interpolate_seconds(points, op.numbers)
        return 0.0 if self.free else None


#: Codec times under which all compression takes no time.
FREE_CODEC_TIMES = CodecTimes({}, free=True)


def interpolate_seconds(points: Measurements, numbers: float) -> float:
    """Return the seconds for ``numbers`` elements, interpolated linearly in (elements, seconds) ``points``.

    Below the smallest measurement the time is constant, as kernel launches dominate. Above the largest it grows
    proportionally.

    >>> [interpolate_seconds(((10, 1.0), (20, 3.0)), numbers) for numbers in (5, 15, 40)]
    [1.0, 2.0, 6.0]
    """
    index = bisect_left(points, (numbers, 0.0))
    if index == 0:
        return points[0][1]
    (low, low_time), (largest, largest_time) = points[index - 1], points[-1]
    if index == len(points):
        return largest_time * numbers / largest
    high, high_time = points[index]
    return low_time + (high_time - low_time) * (numbers - low) / (high - low)
