"""The one-way latency of stored settings, found without loading a user's code or files."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.clock.network import topologies
from simdist._src.clock.network.route_latency import format_latency
from simdist._src.runs.storage.config_diff import format_value


def describe_stored_latency(network: Mapping[str, Any], workers: int) -> str:
    """Return ``format_latency`` of a ``network`` section, or only the setting if its routes are unknown."""
    routing = {key: value for key, value in network.items() if key not in ("bandwidth", "collectives", "trace")}
    return _describe(json.dumps(routing, default=str), workers)


@lru_cache(maxsize=64)
def _describe(text: str, workers: int) -> str:
    network = json.loads(text)
    if network.get("topology") in topologies.names():
        kind = topologies.get(network["topology"])
        with suppress(InputError, ValueError), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the run has warned of its settings
            return "" if kind.has_own_links else format_latency(kind.model_validate(network), workers)
    return f"{format_value(network['latency'])} per link" if network.get("latency") else ""
