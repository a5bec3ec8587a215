"""What the links of a network file carry: bandwidth and latency, as they stand there or as the settings add.

A link's ``bandwidth`` is its attribute of that name, or what the Internet Topology Zoo (Knight et al., IEEE JSAC 29(9),
2011) says of its speed, in this order: ``LinkSpeedRaw``, bit/s; ``LinkSpeed`` with ``LinkSpeedUnits``, K, M, G or T; a
``LinkLabel`` that is one rate and nothing else (``10 Gbps``, but neither ``10-20Gbps`` nor ``OC-192c``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from simdist.errors import InputError
from simdist.network.geo_distance import Coordinates, distance
from simdist.network.traces.columns import rate_unit
from simdist.units import parse_rate, parse_time

_UNITS = {"K": Decimal("1e3"), "M": Decimal("1e6"), "G": Decimal("1e9"), "T": Decimal("1e12")}


#: a network whose fastest link is slower than that (bit/s) is one whose numbers count Mbit/s or kbit/s
_SLOW = 1e6
#: seconds that no link on the Earth takes (a geostationary satellite's takes 0.25), and that not all of a file take
_LONG, _ALL_LONG = 1.0, 0.5


class Defaults(NamedTuple):
    """What links carry of which the file says nothing; None: nothing is said here either.

    Attributes:
        bandwidth: bit/s.
        latency: seconds.
        speed: metres per second, by which the distance of a link's ends is its latency.
        unit: bit/s of a plain 1 under ``bandwidth``.
        time_unit: seconds of a plain 1 under ``latency``.
    """

    bandwidth: float | None
    latency: float | None
    speed: float | None
    unit: Decimal | None = None
    time_unit: Decimal | None = None


def check_plain(links: Iterable[tuple[str, Mapping[str, Any]]], defaults: Defaults) -> None:
    """Refuse plain numbers that are meant in other units than bit/s and seconds: networkx's users write Mbit/s and ms.

    Args:
        links: where each is, for messages, and its attributes.
        defaults: which say the unit, or do not.

    Raises:
        InputError: where the highest bandwidth or latency of all is none, or a unit is said and no number is plain.
    """
    for key, said, unit, example in (
        ("bandwidth", defaults.unit, "unit", "Mbit/s"),
        ("latency", defaults.time_unit, "time_unit", "ms"),
    ):
        plain = [(float(link[key]), where) for where, link in links if key in link and is_number(str(link[key]))]
        if said is not None and not plain:
            raise InputError(f"got network.{unit} with a file in which no {key} is a plain number; expected no {unit}")
        above = [one for one in plain if one[0] > 0]
        if said is not None or not above:
            continue
        (least, _), (most, where) = min(above), max(above)
        if most < _SLOW if key == "bandwidth" else most > _LONG or least > _ALL_LONG:
            means = "bit/s" if key == "bandwidth" else "s"
            raise InputError(
                f"got {key} {most:g} on {where}, the highest there is, which means {most:g}{means}; expected a unit: "
                f'{key}="{most:g}{example}", or network.{unit}: {example} for all of them ({means}, if they are that)'
            )


def bandwidth_of(link: Mapping[str, Any], where: str, defaults: Defaults) -> float | None:
    """Return a link's bit/s, None where nothing says it.

    Raises:
        InputError: for what is no rate above zero.
    """
    found = _said(link, where, defaults.unit)
    if found is None:
        return defaults.bandwidth
    key, bandwidth = found
    if not bandwidth > 0:
        raise InputError(f"got {key} {link[key]!r} on {where}; expected a rate above zero")
    return bandwidth


def latency_of(
    link: Mapping[str, Any], one: Mapping[str, Any], other: Mapping[str, Any], where: str, defaults: Defaults
) -> float | None:
    """Return a link's seconds from one end to the other, None where nothing says it.

    Args:
        link: its attributes.
        one: those of the node at one end.
        other: those of the node at the other.
        where: which link it is, for messages.
        defaults: of links that say nothing; a distance goes before a latency.

    Raises:
        InputError: for what is no time of zero or more, or no place on the Earth.
    """
    if "latency" in link:
        latency = _parsed(link, "latency", parse_time, where, defaults.time_unit)
        if not latency >= 0:
            raise InputError(f"got latency {link['latency']!r} on {where}; expected zero or more")
        return latency
    if defaults.speed is not None:
        places = place_of(one, f"at an end of {where}"), place_of(other, f"at an end of {where}")
        if places[0] is not None and places[1] is not None:
            return distance(places[0], places[1]) / defaults.speed
    return defaults.latency


def place_of(node: Mapping[str, Any], where: str) -> Coordinates | None:
    """Return where a node is, by its attributes ``Latitude`` and ``Longitude``; None where it has none.

    Raises:
        InputError: for what are no degrees.
    """
    if "Latitude" not in node or "Longitude" not in node:
        return None
    try:
        place = Coordinates(float(node["Latitude"]), float(node["Longitude"]))
    except (TypeError, ValueError):
        place = Coordinates(math.nan, math.nan)
    if not (-90 <= place.latitude <= 90 and -360 <= place.longitude <= 360):
        raise InputError(
            f"got Latitude {node['Latitude']!r} and Longitude {node['Longitude']!r} {where}; expected degrees"
        )
    return place


def _said(link: Mapping[str, Any], where: str, unit: Decimal | None) -> tuple[str, float] | None:
    """Return which attribute says the bandwidth, and what it says."""
    if "bandwidth" in link:
        return "bandwidth", _parsed(link, "bandwidth", parse_rate, where, unit)
    if "LinkSpeedRaw" in link:
        return "LinkSpeedRaw", _parsed(link, "LinkSpeedRaw", parse_rate, where)
    if "LinkSpeed" in link:
        if not is_number(str(link["LinkSpeed"])):  # ``10Gbps`` needs no units
            return "LinkSpeed", _parsed(link, "LinkSpeed", parse_rate, where)
        units = str(link.get("LinkSpeedUnits", "")).strip()
        scale = _UNITS.get(units.upper()) or rate_unit(units)
        if scale is None:
            raise InputError(
                f"got LinkSpeed {link['LinkSpeed']!r} with LinkSpeedUnits {link.get('LinkSpeedUnits')!r} on {where}; "
                "expected K, M, G or T as its units, or LinkSpeedRaw in bit/s"
            )
        return "LinkSpeed", _parsed(link, "LinkSpeed", parse_rate, where, scale)
    try:
        label = str(link.get("LinkLabel", ""))
        return None if is_number(label) else ("LinkLabel", parse_rate(label))
    except ValueError:
        return None


def is_number(text: str) -> bool:
    """Whether a value is a number without a unit."""
    try:
        float(text)
    except ValueError:
        return False
    return True


def _parsed(
    link: Mapping[str, Any], key: str, read: Callable[[Any], float], where: str, unit: Decimal | None = None
) -> float:
    """Return a value, of which ``unit`` is what a plain 1 means."""
    try:
        value = read(link[key])
    except ValueError as error:
        raise InputError(f"{key} on {where}: {error}") from error
    # exactly: 0.1 of 1e9 is 1e8
    return float(Decimal(repr(value)) * unit) if unit is not None and is_number(str(link[key])) else value
