"""The contents of the files that resolved settings name, on which any result under those settings may depend."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from typing import Any

#: A larger file takes longer to hash than most results take to compute.
_MAX_BYTES = 64 << 20


def hash_named_files(settings: Any, key: str = "") -> dict[str, str | None]:
    """Return the SHA-256 of each existing path in plain data, by dotted key; None for a folder or a large file.

    Validation makes the path of every setting absolute, so no list of such settings is needed.
    """
    if isinstance(settings, Mapping | list | tuple):
        items = settings.items() if isinstance(settings, Mapping) else enumerate(settings)
        found = (hash_named_files(value, f"{key}.{name}" if key else str(name)) for name, value in items)
        return {name: digest for digests in found for name, digest in digests.items()}
    if not (
        isinstance(settings, str) and os.path.isabs(path := settings.removeprefix("file:")) and os.path.exists(path)
    ):
        return {}
    try:
        if os.path.isfile(path) and os.path.getsize(path) <= _MAX_BYTES:
            with open(path, "rb") as file:
                return {key: hashlib.file_digest(file, "sha256").hexdigest()}
    except OSError:  # whatever reads the file reports it
        pass
    return {key: None}


def hash_run_inputs(scenario: Mapping[str, Any]) -> dict[str, str]:
    """Return :func:`hash_named_files` for a run, without its workload, whose data and model have their own hashes."""
    digests = hash_named_files({key: value for key, value in scenario.items() if key != "workload"})
    return {key: digest for key, digest in digests.items() if digest}


def list_edited_files(environment: Mapping[str, Any], scenario: Mapping[str, Any]) -> list[str]:
    """Return the keys whose files have changed since the run with this ``environment.json`` started."""
    stored = environment.get("files_sha256")
    return (
        [key for key, digest in hash_run_inputs(scenario).items() if stored.get(key, digest) != digest]
        if stored
        else []
    )
