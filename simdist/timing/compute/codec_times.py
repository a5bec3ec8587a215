"""Measured seconds of encoding and decoding, which stand in for what a device is reckoned to take."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from simdist.communication.descriptors import ComputeOp

#: so many numbers in all, and the seconds that they took; sorted
Points: TypeAlias = "tuple[tuple[float, float], ...]"


@dataclass(frozen=True)
class CodecTimes:
    """What a worker of speed one takes to encode and decode.

    Attributes:
        measured: codec and ``encode`` or ``decode`` to what was measured. ``topk`` stands for any settings,
            ``topk()`` for the defaults, ``topk(k=4)`` for these.
        free: nothing else takes time either, gradient compressions included; else it is left to the device.
    """

    measured: Mapping[tuple[str, str], Points]
    free: bool = False

    def seconds(self, op: ComputeOp) -> float | None:
        """Return the seconds of an operation; None: they are not known here."""
        if not op.numbers:
            return None
        exact = op.what if "(" in op.what else f"{op.what}()"
        for name in (exact, op.what.partition("(")[0]):
            points = self.measured.get((name, op.purpose))
            if points is not None:
                return between(points, op.numbers)
        return 0.0 if self.free else None


#: as if compressing were free
FREE = CodecTimes({}, free=True)


def between(points: Points, numbers: float) -> float:
    """Return the seconds of so many numbers: on the line between two measurements.

    Fewer than were measured take as long as the fewest, as launches do; more take longer in proportion.

    >>> [between(((10, 1.0), (20, 3.0)), numbers) for numbers in (5, 15, 40)]
    [1.0, 2.0, 6.0]
    """
    place = bisect_left(points, (numbers, 0.0))
    if place == 0:
        return points[0][1]
    (few, less), (most, longest) = points[place - 1], points[-1]
    if place == len(points):
        return longest * numbers / most
    many, more = points[place]
    return less + (more - less) * (numbers - few) / (many - few)
