"""Great-circle distances, computed with basic arithmetic so that results are identical on all platforms."""

from __future__ import annotations

import math
from typing import NamedTuple

#: Mean radius in meters (Moritz, Geodetic Reference System 1980: R1 = (2a + b) / 3).
EARTH_RADIUS = 6_371_008.8


class Coordinates(NamedTuple):
    """A geographic position in degrees north and east."""

    latitude: float
    longitude: float


def great_circle_distance(one: Coordinates, other: Coordinates) -> float:
    """Return the great-circle distance between two positions in meters.

    Uses the haversine formula with the Earth's mean radius R: d = 2 R asin(sqrt(a)), where a = sin^2((phi2 - phi1) / 2)
    + cos(phi1) cos(phi2) sin^2((lambda2 - lambda1) / 2). Treating the Earth as a sphere causes an error of up to 0.6%.

    >>> round(great_circle_distance(Coordinates(48.8566, 2.3522), Coordinates(41.9028, 12.4964)) / 1e3)
    1105
    """
    (phi1, lambda1), (phi2, lambda2) = ((math.radians(x) for x in point) for point in (one, other))
    sin_lat, sin_lon = _sin((phi2 - phi1) / 2), _sin(_wrap_angle(lambda2 - lambda1) / 2)
    haversine = min(1.0, sin_lat * sin_lat + _sin(phi1 + math.pi / 2) * _sin(phi2 + math.pi / 2) * sin_lon * sin_lon)
    if haversine <= 0.5:
        return 2 * EARTH_RADIUS * _arctan(math.sqrt(haversine / (1 - haversine)))
    return EARTH_RADIUS * (math.pi - 2 * _arctan(math.sqrt((1 - haversine) / haversine)))


def _wrap_angle(angle: float) -> float:
    """Wrap an angle to [-pi, pi]."""
    return angle - 2 * math.pi * round(angle / (2 * math.pi))


def _sin(x: float) -> float:
    """Return sin(x) from its Taylor series, accurate to about 1e-15 for |x| <= pi."""
    term = total = x
    for n in range(2, 32, 2):
        term *= -x * x / (n * (n + 1))
        total += term
    return total


def _arctan(x: float) -> float:
    """Return arctan(x) for 0 <= x <= 1 from its Taylor series, after halving the angle three times.

    Each halving uses arctan(x) = 2 arctan(x / (1 + sqrt(1 + x^2))).
    """
    for _ in range(3):
        x /= 1 + math.sqrt(1 + x * x)
    power, total = x, 0.0
    for n in range(1, 20, 2):
        total += power / n
        power *= -x * x
    return 8 * total
