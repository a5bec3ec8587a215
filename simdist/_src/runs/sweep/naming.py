"""Folder names and table labels for the points of a sweep.

A folder name depends only on its own point, so it stays stable when other points are added or removed. Long values are
truncated at a boundary between settings, and a hash of the full value is appended.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel

from simdist._src.base.errors import InputError
from simdist._src.base.settings.named_config import to_plain_data
from simdist._src.base.url_redaction import redact_data

#: The key whose values are used as names verbatim.
LABEL = "label"
#: Keys that select the class of a section.
_CHOICES = ("name", "topology")
#: Maximum length of one value, and of a whole name.
_MAX_VALUE_LENGTH, _MAX_NAME_LENGTH = 32, 100


def shorten_keys(keys: Sequence[str]) -> dict[str, str]:
    """Return the shortest unambiguous title of each dotted key: ``optimizer.name`` is ``optimizer``."""
    # A list index is meaningless alone, so keep the list's name: betas.0
    short = {key: re.split(r"\.(?!\d+$)", re.sub(r"\.(name|topology)$", "", key))[-1] for key in keys}
    titles = list(short.values())
    return {key: title if titles.count(title) == 1 else key for key, title in short.items()}


def value_label(value: Any) -> str:
    """Format a value as a short label. A config section, such as an optimizer, shows its name and explicit keys."""
    value = redact_data(_explicit_fields(value))
    if isinstance(value, Mapping):
        name = [str(value[key]) for key in _CHOICES if key in value]
        rest = [_format_setting(str(key), value_label(item)) for key, item in value.items() if key not in _CHOICES]
        return "-".join([*name, *rest])
    if isinstance(value, (list, tuple)):
        return "+".join(value_label(item) for item in value)
    return f"{value:g}" if isinstance(value, float) and float(f"{value:g}") == value else str(value)


def label_differences(values: Sequence[Any]) -> list[str]:
    """Return a label for each swept value, omitting settings shared by all values with the same ``name``.

    >>> sgd = {"name": "sgd", "lr": 1.0, "momentum": 0.9}
    >>> label_differences([sgd, {**sgd, "lr": 2.0}, "muon"])
    ['sgd-lr1', 'sgd-lr2', 'muon']
    """
    given = [_explicit_fields(value) for value in values]
    labels = []
    for value in given:
        if isinstance(value, Mapping):
            chosen = {key: value[key] for key in _CHOICES if key in value}
            others = [other for other in given if isinstance(other, Mapping) and chosen.items() <= other.items()]
            if chosen:
                shared = {key for key in value if all(key in other and other[key] == value[key] for other in others)}
                value = {**chosen, **{key: value[key] for key in value if key not in shared}}
        labels.append(value_label(value))
    return labels


def folder_name(changes: Mapping[str, Any]) -> str:
    """Return the folder name for a sweep point, or ``all`` if the point has no overrides.

    Args:
        changes: the point's overrides by dotted key. The value of ``label`` is used without a ``key=`` prefix.

    Raises:
        InputError: if the label has no characters that are valid in a folder name.
    """
    parts = []
    for key, title in shorten_keys(list(changes)).items():
        whole = value_label(changes[key])
        if key == LABEL:
            parts.append(_sanitize(whole))
            if not parts[-1]:
                raise InputError(f"label: got {whole!r}; expected a name with letters or digits")
            continue
        # Truncate at a boundary between settings.
        short = (
            whole
            if len(whole) <= _MAX_VALUE_LENGTH
            else whole[:_MAX_VALUE_LENGTH].rpartition("-")[0] or whole[:_MAX_VALUE_LENGTH]
        )
        parts.append(_with_hash(f"{title}={short}", f"{title}={whole}", changes[key]))
    name = ",".join(parts) or "all"
    return _with_hash(name, name, changes)


def _with_hash(text: str, whole: str, value: Any) -> str:
    """Turn ``text`` into a valid folder name, appending a hash of ``value`` if information was lost.

    ``whole`` is the unabridged text; any difference from it counts as a loss.
    """
    name = _sanitize(text)[:_MAX_NAME_LENGTH].strip("-.")
    if name == whole.replace("/", "-"):
        return name
    return f"{name}-{hashlib.sha256(repr(redact_data(_plain(value))).encode()).hexdigest()[:6]}"


def _sanitize(text: str) -> str:
    return re.sub(r"[^\w.,=+-]+", "-", text).strip("-.")


def _explicit_fields(value: Any) -> Any:
    """Convert a settings object to a dict of its name and explicitly set keys. Return other values unchanged."""
    if not hasattr(value, "model_fields_set"):
        return value
    whole = _plain(value)
    if isinstance(whole, str):
        return whole
    return {key: whole[key] for key in whole if key in _CHOICES or key in value.model_fields_set}


def _plain(value: Any) -> Any:
    """Convert a value to plain data, importing PyTorch only if the value contains settings objects."""
    if not _has_settings(value):
        return to_plain_data(value, ())
    from simdist._src.runs.scenario import KINDS

    return to_plain_data(value, KINDS)


def _has_settings(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_has_settings, value.values()))
    return any(map(_has_settings, value)) if isinstance(value, (list, tuple)) else isinstance(value, BaseModel)


def _format_setting(key: str, label: str) -> str:
    """Join a key and its value as in ``rank4``, or with ``=`` if that would be ambiguous (``path=links.csv``)."""
    return f"{key}{label}" if key[-1:].isalpha() and label[:1].isdigit() else f"{key}={label}"
