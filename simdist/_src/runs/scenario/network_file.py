"""Files of network settings, as written by ``simdist calibrate`` or ``simdist measure`` and read by ``--network``."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.runs.scenario.overrides import DEVICE_BACKEND

_IMPORT_PATH = re.compile(r":[A-Za-z_]")


def read_network_file(
    path: str | os.PathLike[str], replaced: Iterable[str] = (), *, keeps_backend: bool = False
) -> dict[str, Any]:
    """Return the ``network`` section of a YAML file as dotted overrides, such as ``{"network.bandwidth": "1Gbit/s"}``.

    A file of ``simdist measure`` also becomes the ``compute.profile``. If CPUs measured it, GPUs get its links, but
    neither its compute times nor gloo's collectives.

    Args:
        path: the file. Paths inside it are relative to the working directory, as with ``--set``.
        replaced: dotted keys that the caller sets or varies itself. The file's values for them are left out.
        keeps_backend: whether the collectives are those of the measured job on any device.

    Raises:
        InputError: if the file is unreadable, has another section or no settings, or names code to import.
    """
    data = _read_yaml(path)
    profile = {}
    if isinstance(data, Mapping) and {"machine", "methods"} <= data.keys():
        profile = {"compute.profile": os.fspath(path)}
        data = {"network": data.get("network", {})}
    if not isinstance(data, Mapping) or set(data) != {"network"} or not isinstance(data["network"], Mapping):
        found = f"the keys {', '.join(map(str, data))}" if isinstance(data, Mapping) and data else "no settings"
        raise InputError(
            f"--network: got {str(path)!r} with {found}; expected only a section such as 'network: {{bandwidth: "
            "1Gbit/s}'. `simdist calibrate` writes one from the output of iperf3, ping or nccl-tests"
        )
    # Overrides are trusted to import code, but this file may come from someone else.
    for key in ("topology", "collectives"):
        if isinstance(name := data["network"].get(key), str) and _IMPORT_PATH.search(name.partition("(")[0]):
            raise InputError(
                f"--network: got network.{key} {name!r} in {str(path)!r}, which names code to import; expected a "
                f"built-in name. If you trust the code, move the key to --set network.{key}=..."
            )
    settings = {f"network.{key}": value for key, value in data["network"].items()} | profile
    if profile and not keeps_backend and settings.get("network.collectives") == "gloo":
        settings["network.collectives"] = DEVICE_BACKEND
    prefixes = tuple(f"{key}." for key in replaced)
    return {key: value for key, value in settings.items() if not f"{key}.".startswith(prefixes)}


def describe_unmeasured_links(path: str | os.PathLike[str]) -> str:
    """Return a note if a valid file has links, but no measured rate between hosts, or else an empty string."""
    data = _read_yaml(path)
    if not (network := data.get("network")):
        return ""
    if "bandwidth" not in network:
        return f"{path} has no measured network.bandwidth, so the links with that rate keep their setting"
    job = data.get("job")
    if isinstance(job, Mapping) and job.get("hosts") == 1:
        return (
            f"{path} was measured within one host, so its network.bandwidth is no rate between hosts; "
            "--set network.bandwidth=RATE gives one"
        )
    return ""


def _read_yaml(path: str | os.PathLike[str]) -> Any:
    return parse_yaml(read_text(Path(path), "--network", "YAML file"), str(path))
