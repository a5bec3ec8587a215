"""Snapshots of a resolved Hugging Face model configuration, from which a stored run rebuilds its model.

A snapshot is JSON data with every attribute, including those that the constructor derived, and the selected kernels.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from simdist._src.models.config_overrides import KERNEL_KEYS

#: Attributes that record where and when a configuration was loaded. They do not affect the model.
_PROVENANCE = ("_name_or_path", "_commit_hash", "transformers_version")


def take_snapshot(config: Any) -> dict[str, Any]:
    """Return the snapshot of a configuration."""
    values = json.loads(config.to_json_string(use_diff=False))
    return (
        {key: value for key, value in values.items() if key not in _PROVENANCE}
        | {key: getattr(config, f"_{key}", None) for key in KERNEL_KEYS}
        | {key: take_snapshot(part) for key, part in _iter_parts(config)}
    )


def restore_snapshot(config_class: Any, snapshot: Mapping[str, Any]) -> Any:
    """Return the configuration of type ``config_class`` that ``snapshot`` describes."""
    with tempfile.TemporaryDirectory() as folder:  # only the file reader decodes infinite values
        file = Path(folder, "config.json")
        file.write_text(json.dumps(snapshot), encoding="utf-8")
        config = config_class.from_json_file(file)
    _reset_derived(config, snapshot)
    return config


def list_differences(stored: Mapping[str, Any], current: Mapping[str, Any]) -> Iterator[str]:
    """Describe each value of the snapshot ``stored`` that the snapshot ``current`` has differently."""
    for key, value in stored.items():
        if isinstance(value, Mapping) and isinstance(current.get(key), Mapping):
            yield from (f"{key}.{name}" for name in list_differences(value, current[key]))
        elif key in current and value != current[key]:
            yield f"{key}={value!r} (now {current[key]!r})"


def _reset_derived(config: Any, snapshot: Mapping[str, Any]) -> None:
    """Restore the values that the constructor replaced. An override may have set them after it ran."""
    current, parts = take_snapshot(config), dict(_iter_parts(config))
    for key, value in snapshot.items():
        if key not in parts and current.get(key) != value:
            setattr(config, f"_{key}" if key in KERNEL_KEYS else key, value)
    for key, part in parts.items():  # last, because a configuration passes its kernels to its parts
        _reset_derived(part, snapshot.get(key) or {})


def _iter_parts(config: Any) -> Iterator[tuple[str, Any]]:
    return ((key, part) for key in config.sub_configs if (part := getattr(config, key, None)) is not None)
