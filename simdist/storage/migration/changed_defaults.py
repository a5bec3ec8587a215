"""The defaults that have changed, by which a repeated command recognizes the runs that it stored before 0.10.0."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from packaging.version import Version

_FIRST_WITH_CURRENT_DEFAULTS = Version("0.10.0")

#: The former and the current default, by the end of a dotted key. Optimizers are stored under many keys.
_CHANGED_DEFAULTS: dict[str, tuple[Any, Any]] = {
    "evaluation.every": (0, "auto"),
    "overlap.policy": ("none", "dataflow"),
    "overlap.buckets": (8, "auto"),
    ".auxiliary.lr": (0.001, None),
    ".form": ("owner", "auto"),
    ".ns_dtype": ("same", "auto"),
    ".left_factor": ("householder", "auto"),
    "network.trace.link": ("*", None),
}
_SERVER_BANDWIDTH = "network.server_bandwidth"
#: Every device had the links of an H100. The current default depends on the device.
_FORMER_SERVER_BANDWIDTH = 18 * 20.6 * 8e9


def has_former_defaults(environment: Mapping[str, Any]) -> bool:
    """Return whether a release with other defaults started the run with this ``environment.json``."""
    version = environment.get("versions", {}).get("simdist")
    return version is not None and Version(version) < _FIRST_WITH_CURRENT_DEFAULTS


def find_former_defaults(stored: Mapping[str, Any], given: Mapping[str, Any], server_rate: float) -> dict[str, Any]:
    """Return the settings in which ``stored`` has the former default and ``given`` the current one.

    Args:
        stored, given: scenarios by dotted key.
        server_rate: the current default of ``network.server_bandwidth`` for the device of ``given``, in bit/s.

    >>> find_former_defaults({"evaluation.every": 0, "seed": 0}, {"evaluation.every": "auto", "seed": 1}, 1e9)
    {'evaluation.every': 0}
    """
    changed = {**_CHANGED_DEFAULTS, _SERVER_BANDWIDTH: (_FORMER_SERVER_BANDWIDTH, server_rate)}
    return {
        key: stored[key]
        for key, value in given.items()
        if key in stored and stored[key] != value
        if any(key.endswith(end) and (stored[key], value) == defaults for end, defaults in changed.items())
    }
