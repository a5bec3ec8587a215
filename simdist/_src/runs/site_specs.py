"""Parsing of the sites and links that ``--site``, ``--link`` and a cluster file describe."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.units import parse_rate, parse_time
from simdist._src.clock.timing.compute.device_specs import CUSTOM_GPU, devices
from simdist._src.clock.timing.compute.settings import WorkerGroup
from simdist._src.runs.scenario.validation_errors import truncated_repr, validate_settings

#: A cluster file, or each site as in ``--site`` or as an entry of such a file.
Cluster: TypeAlias = "str | os.PathLike[str] | Sequence[str | Mapping[str, Any]]"

#: The network setting of each property of a link.
LINK_KEYS = {"download": "network.bandwidth", "upload": "network.upload", "latency": "network.latency"}
_DEVICE_KEYS = ("memory", "mfu", "peak_flops", "peak_memory")
_SITE_KEYS = ("gpus", *LINK_KEYS, *_DEVICE_KEYS, "name")
_SHORT_KEYS = {"down": "download", "up": "upload"}
_GPUS = re.compile(r"(?:(\d{1,9})\s*x\s*)?([a-z].*)")


class SiteSpec(NamedTuple):
    """A site's GPUs, the settings of its link that it gives itself (see :data:`LINK_KEYS`), and its name, if any."""

    gpus: WorkerGroup
    link: dict[str, float]
    name: str


def parse_link(text: str | None) -> dict[str, float]:
    """Parse a rate, a latency and optionally ``up=RATE``, with units and in any order, into overrides.

    Raises:
        InputError: if a part is none of these, or is given twice.

    >>> parse_link("1Gbit/s,30ms")
    {'network.bandwidth': 1000000000.0, 'network.latency': 0.03}
    """
    try:
        return {} if text is None else _parse_link_values(_split_parts(text), tuple(LINK_KEYS))
    except ValueError as error:
        raise InputError(
            f"--link: {error}; the option takes RATE,LATENCY, such as 1Gbit/s,30ms or 500Mbit/s,up=20Mbit/s,15ms"
        ) from None


def parse_cluster(cluster: Cluster | None) -> tuple[SiteSpec, ...]:
    """Return the sites of a cluster file or list.

    Raises:
        InputError: if the file is unreadable or has no sites, or a site is invalid.
    """
    if not isinstance(cluster, str | os.PathLike):
        return tuple(_parse_site(site, f"--site {truncated_repr(site)}") for site in cluster or ())
    data = parse_yaml(read_text(Path(cluster), "--cluster", "YAML file"), str(cluster))
    sites = data["sites"] if isinstance(data, Mapping) and set(data) == {"sites"} else None
    if not sites or not isinstance(sites, list):
        raise InputError(
            f"--cluster: got {str(cluster)!r} with {truncated_repr(data)}; expected only a list such as 'sites: "
            "[{gpus: 8xh100, download: 1Gbit/s, upload: 100Mbit/s, latency: 30ms}, ...]'"
        )
    return tuple(_parse_site(site, f"{cluster}, site {number}") for number, site in enumerate(sites, 1))


def _parse_site(site: object, where: str) -> SiteSpec:
    try:
        values = dict(site) if isinstance(site, Mapping) else _split_parts(f"gpus={site}")
        link = _parse_link_values(values, _SITE_KEYS)
        if not isinstance(gpus := values.get("gpus"), str) or not (match := _GPUS.fullmatch(gpus.strip().lower())):
            raise ValueError(f"got gpus {gpus!r}; expected a count and a device, such as 8xh100")
    except ValueError as error:
        raise InputError(f"{where}: {error}") from None
    group = {key: parse_yaml(str(values[key]), where) for key in _DEVICE_KEYS if values.get(key) is not None}
    device = match[2].replace(" ", "")
    if device not in devices.names() and group.keys() & {"peak_flops", "peak_memory"}:
        device = CUSTOM_GPU
    group |= {"workers": int(match[1] or 1), "device": device}
    return SiteSpec(validate_settings(WorkerGroup, group, where), link, str(values.get("name") or ""))


def _split_parts(text: str) -> dict[str, Any]:
    """Split ``KEY=VALUE,...``. A value without a key is the latency if it is a time, and else the download rate."""
    values = {}
    for part in text.split(","):
        key, _, value = map(str.strip, part.rpartition("="))
        if not key:
            _check_unit(value)
            try:
                parse_time(value)
                key = "latency"
            except ValueError:
                key = "download"
        if (key := _SHORT_KEYS.get(key, key)) in values:
            raise ValueError(f"got {text!r} with two values for {key}; expected one, and up=RATE for the upload")
        values[key] = value
    return values


def _parse_link_values(values: Mapping[str, Any], known: tuple[str, ...]) -> dict[str, float]:
    link = {}
    for key, value in values.items():
        if key not in known:
            raise ValueError(f"got the key {key!r}; expected {', '.join(known)}.{suggest(str(key), known)}".rstrip("."))
        if key in LINK_KEYS and value is not None:
            _check_unit(str(value))
            link[LINK_KEYS[key]] = (parse_time if key == "latency" else parse_rate)(str(value))
    return link


def _check_unit(value: str) -> None:
    if not value[-1:].isalpha():
        raise ValueError(f"got {value!r} without a unit; expected a value such as 1Gbit/s or 30ms")
