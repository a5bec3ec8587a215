"""Distances on the Earth, from operations that every processor and every C library rounds alike."""

from __future__ import annotations

import math
from typing import NamedTuple

#: mean radius in metres (Moritz, Geodetic Reference System 1980: R1 = (2a + b) / 3)
EARTH = 6_371_008.8


class Coordinates(NamedTuple):
    """A place in degrees: north of the equator, and east of Greenwich."""

    latitude: float
    longitude: float


def distance(one: Coordinates, other: Coordinates) -> float:
    """Return the metres along the great circle between two places, on a sphere of the Earth's mean radius.

    The haversine formula: a = sin^2((phi2 - phi1) / 2) + cos phi1 cos phi2 sin^2((lambda2 - lambda1) / 2), d = 2 R
    asin sqrt(a). The Earth is no sphere, which makes up to 0.6 %.

    >>> round(distance(Coordinates(48.8566, 2.3522), Coordinates(41.9028, 12.4964)) / 1e3)
    1105
    """
    (phi1, lambda1), (phi2, lambda2) = ((math.radians(x) for x in place) for place in (one, other))
    up, along = _sin((phi2 - phi1) / 2), _sin(_turn(lambda2 - lambda1) / 2)
    haversine = min(1.0, up * up + _sin(phi1 + math.pi / 2) * _sin(phi2 + math.pi / 2) * along * along)
    if haversine <= 0.5:
        return 2 * EARTH * _arctan(math.sqrt(haversine / (1 - haversine)))
    return EARTH * (math.pi - 2 * _arctan(math.sqrt((1 - haversine) / haversine)))


def _turn(angle: float) -> float:
    """Return the same angle between minus half a turn and half a turn."""
    return angle - 2 * math.pi * round(angle / (2 * math.pi))


def _sin(x: float) -> float:
    """Taylor's series, for |x| <= pi to some 1e-15."""
    term = total = x
    for n in range(2, 32, 2):
        term *= -x * x / (n * (n + 1))
        total += term
    return total


def _arctan(x: float) -> float:
    """Half the angle three times, arctan x = 2 arctan(x / (1 + sqrt(1 + x^2))), then Taylor's series; 0 <= x <= 1."""
    for _ in range(3):
        x /= 1 + math.sqrt(1 + x * x)
    power, total = x, 0.0
    for n in range(1, 20, 2):
        total += power / n
        power *= -x * x
    return 8 * total
