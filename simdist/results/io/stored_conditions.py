"""The network, compute and overlap settings of a stored run, as plain data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.units import parse_rate


def get_conditions(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the scenario sections that determine simulated time: network, compute and overlap.

    Runs of older versions have no overlap section and get the policy ``none``.
    """
    sections = {key: scenario.get(key) or {} for key in ("network", "compute")}
    return {**sections, "overlap": scenario.get("overlap") or {"policy": "none"}}


def get_bandwidth(conditions: Mapping[str, Any]) -> float | None:
    """Return ``network.bandwidth`` in bit/s, or None if it is invalid or links have individual rates.

    Links have individual rates if the matrix ``network.bandwidths`` is set, or if the bandwidth is 1e30, which leaves
    the links of a topology file uncapped.
    """
    network = conditions.get("network", {})
    value = network.get("bandwidth") if network.get("bandwidths") is None else None
    try:
        rate = parse_rate(value)
    except (ValueError, OverflowError):
        return None
    return rate if 0 < rate < 1e30 else None
