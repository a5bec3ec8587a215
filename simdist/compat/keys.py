"""Deprecated scenario keys and constructor arguments, and their current spellings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from simdist.errors import InputError, warn_deprecated
from simdist.settings.registry import format_call, parse_call

NETWORK_KEYS = {"host_bandwidth": "host_bandwidth_shared"}
_NCCL_BANDWIDTH = ("nccl(bandwidth=...)", "nccl, which reads the bandwidth from the simulated network")


def rename_keys(data: Mapping[str, Any], renamed: Mapping[str, str], warn: bool = True) -> dict[str, Any]:
    """Return ``data`` with deprecated keys renamed. Null values, which saved scenarios contain, do not warn.

    Raises:
        InputError: if both spellings of a key have a value.
    """
    result = dict(data)
    for old, new in renamed.items():
        if old not in result:
            continue
        value = result.pop(old)
        if value is None:
            result.setdefault(new, None)
            continue
        if result.get(new) is not None:
            raise InputError(f"got both {new} and its deprecated spelling {old}; expected only {new}")
        if warn:
            warn_deprecated(old, new)
        result[new] = value
    return result


def translate_collectives(text: str, *, warn: bool = True) -> str:
    """Return a ``network.collectives`` value without deprecated arguments."""
    if "bandwidth" not in text:
        return text
    name, arguments = parse_call("collectives", text)
    if name != "nccl" or arguments.pop("bandwidth", None) is None:
        return text
    if warn:
        warn_deprecated(*_NCCL_BANDWIDTH)
    return format_call(name, arguments)
