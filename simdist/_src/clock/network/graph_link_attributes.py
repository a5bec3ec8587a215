"""Parsing of link bandwidths and latencies in network files, with fallback to configured defaults.

The bandwidth comes from the ``bandwidth`` attribute or else from Internet Topology Zoo attributes (Knight et al., IEEE
JSAC 29(9), 2011), in this order: ``LinkSpeedRaw`` in bit/s; ``LinkSpeed`` with ``LinkSpeedUnits`` (K, M, G or T); a
``LinkLabel`` that is exactly one rate (``10 Gbps``, but not ``10-20Gbps`` or ``OC-192c``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import parse_rate, parse_time
from simdist._src.clock.network.geo_distance import Coordinates, great_circle_distance
from simdist._src.clock.network.traces.columns import parse_rate_unit

_UNITS = {"K": Decimal("1e3"), "M": Decimal("1e6"), "G": Decimal("1e9"), "T": Decimal("1e12")}


#: If the fastest link is below this many bit/s, the file probably uses Mbit/s or kbit/s.
_MIN_PLAUSIBLE_RATE = 1e6
#: Implausible latencies in seconds, for any one link and for all links at once. A geostationary link takes 0.25 s.
_MAX_LATENCY, _MAX_LOWEST_LATENCY = 1.0, 0.5


class LinkDefaults(NamedTuple):
    """Fallback values and units for the links of a network file; a field is None if it is not configured.

    Attributes:
        bandwidth: default bandwidth in bit/s.
        latency: default latency in seconds.
        speed: propagation speed in m/s, used to derive latency from distance.
        unit: factor that converts a unitless ``bandwidth`` to bit/s.
        time_unit: factor that converts a unitless ``latency`` to seconds.
    """

    bandwidth: float | None
    latency: float | None
    speed: float | None
    unit: Decimal | None = None
    time_unit: Decimal | None = None


def check_unitless_values(links: Iterable[tuple[str, Mapping[str, Any]]], defaults: LinkDefaults) -> None:
    """Reject link bandwidths and latencies without a unit that are implausible as bit/s or seconds.

    Files written with networkx often use Mbit/s and ms without stating the unit.

    Args:
        links: (location for error messages, attributes) of each link.
        defaults: provides the configured units, if any.

    Raises:
        InputError: if the values are implausible, or a unit is configured but no value is unitless.
    """
    for key, scale, unit, example in (
        ("bandwidth", defaults.unit, "unit", "Mbit/s"),
        ("latency", defaults.time_unit, "time_unit", "ms"),
    ):
        plain = [(float(link[key]), where) for where, link in links if key in link and is_number(str(link[key]))]
        if scale is not None and not plain:
            raise InputError(f"got network.{unit} with a file in which no {key} is a plain number; expected no {unit}")
        positive = [entry for entry in plain if entry[0] > 0]
        if scale is not None or not positive:
            continue
        (lowest, _), (highest, where) = min(positive), max(positive)
        if (
            highest < _MIN_PLAUSIBLE_RATE
            if key == "bandwidth"
            else highest > _MAX_LATENCY or lowest > _MAX_LOWEST_LATENCY
        ):
            base_unit = "bit/s" if key == "bandwidth" else "s"
            raise InputError(
                f"got {key} {highest:g} on {where}, the highest in the file, which means {highest:g}{base_unit}; "
                f'expected a unit: {key}="{highest:g}{example}", or network.{unit}: {example} for all links (use '
                f"{base_unit} if that is intended)"
            )


def read_link_bandwidth(link: Mapping[str, Any], where: str, defaults: LinkDefaults) -> float | None:
    """Return a link's bandwidth in bit/s, or None if neither the file nor ``defaults`` specifies it.

    Raises:
        InputError: if the value is not a positive rate.
    """
    specified = _find_bandwidth(link, where, defaults.unit)
    if specified is None:
        return defaults.bandwidth
    key, bandwidth = specified
    if not bandwidth > 0:
        raise InputError(f"got {key} {link[key]!r} on {where}; expected a rate above zero")
    return bandwidth


def read_link_latency(
    link: Mapping[str, Any], one: Mapping[str, Any], other: Mapping[str, Any], where: str, defaults: LinkDefaults
) -> float | None:
    """Return a link's one-way latency in seconds, or None if neither the file nor ``defaults`` determines it.

    Args:
        link: attributes of the link.
        one: attributes of the first endpoint.
        other: attributes of the second endpoint.
        where: description of the link, for error messages.
        defaults: fallbacks for a link without a latency. Distance takes precedence over the default latency.

    Raises:
        InputError: if the latency is invalid or negative, or an endpoint has invalid coordinates.
    """
    if "latency" in link:
        latency = _parse_attribute(link, "latency", parse_time, where, defaults.time_unit)
        if not latency >= 0:
            raise InputError(f"got latency {link['latency']!r} on {where}; expected zero or more")
        return latency
    if defaults.speed is not None:
        positions = read_coordinates(one, f"at an end of {where}"), read_coordinates(other, f"at an end of {where}")
        if positions[0] is not None and positions[1] is not None:
            return great_circle_distance(positions[0], positions[1]) / defaults.speed
    return defaults.latency


def read_coordinates(node: Mapping[str, Any], where: str) -> Coordinates | None:
    """Return a node's position from its ``Latitude`` and ``Longitude`` attributes, or None if either is missing.

    Raises:
        InputError: if the values are not valid degrees.
    """
    if "Latitude" not in node or "Longitude" not in node:
        return None
    try:
        position = Coordinates(float(node["Latitude"]), float(node["Longitude"]))
    except TypeError, ValueError:
        position = Coordinates(math.nan, math.nan)
    if not (-90 <= position.latitude <= 90 and -360 <= position.longitude <= 360):
        raise InputError(
            f"got Latitude {node['Latitude']!r} and Longitude {node['Longitude']!r} {where}; expected degrees"
        )
    return position


def _find_bandwidth(link: Mapping[str, Any], where: str, unit: Decimal | None) -> tuple[str, float] | None:
    """Return the name of the attribute that specifies a link's bandwidth and its value in bit/s, or None."""
    if "bandwidth" in link:
        return "bandwidth", _parse_attribute(link, "bandwidth", parse_rate, where, unit)
    if "LinkSpeedRaw" in link:
        return "LinkSpeedRaw", _parse_attribute(link, "LinkSpeedRaw", parse_rate, where)
    if "LinkSpeed" in link:
        if not is_number(str(link["LinkSpeed"])):  # ``10Gbps`` needs no units
            return "LinkSpeed", _parse_attribute(link, "LinkSpeed", parse_rate, where)
        units = str(link.get("LinkSpeedUnits", "")).strip()
        scale = _UNITS.get(units.upper()) or parse_rate_unit(units)
        if scale is None:
            raise InputError(
                f"got LinkSpeed {link['LinkSpeed']!r} with LinkSpeedUnits {link.get('LinkSpeedUnits')!r} on {where}; "
                "expected K, M, G or T as its units, or LinkSpeedRaw in bit/s"
            )
        return "LinkSpeed", _parse_attribute(link, "LinkSpeed", parse_rate, where, scale)
    try:
        label = str(link.get("LinkLabel", ""))
        return None if is_number(label) else ("LinkLabel", parse_rate(label))
    except ValueError:
        return None


def is_number(text: str) -> bool:
    """Return whether a string is a number without a unit."""
    try:
        float(text)
    except ValueError:
        return False
    return True


def _parse_attribute(
    link: Mapping[str, Any], key: str, read: Callable[[Any], float], where: str, unit: Decimal | None = None
) -> float:
    """Parse a link attribute with ``read``, multiplying a unitless value by ``unit``."""
    try:
        value = read(link[key])
    except ValueError as error:
        raise InputError(f"{key} on {where}: {error}") from error
    # Decimal arithmetic keeps products such as 0.1 * 1e9 exact.
    return float(Decimal(repr(value)) * unit) if unit is not None and is_number(str(link[key])) else value
