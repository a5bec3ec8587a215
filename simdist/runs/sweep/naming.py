"""What the points of a sweep are called: in folders, whose names last, and in tables, where values are told apart.

A folder's name follows from its point alone, so that other points may come and go. Long values are cut between two of
their settings, and a hash stands for what was left out.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel

from simdist.credentials import redact_data
from simdist.errors import InputError
from simdist.named_config import plain

#: the key whose values are names already
LABEL = "label"
#: keys that say what a section is
_CHOICES = ("name", "topology")
#: characters of one value, and of a whole name
_SHORT, _LONGEST = 32, 100


def short_keys(keys: Sequence[str]) -> dict[str, str]:
    """Return the shortest unambiguous title of each dotted key: ``optimizer.name`` is ``optimizer``."""
    # a place in a list says nothing without the list: betas.0
    short = {key: re.split(r"\.(?!\d+$)", re.sub(r"\.(name|topology)$", "", key))[-1] for key in keys}
    titles = list(short.values())
    return {key: title if titles.count(title) == 1 else key for key, title in short.items()}


def value_label(value: Any) -> str:
    """Return a value as a short text for names and tables; a section shows its name and the keys that were given."""
    value = redact_data(_given(value))
    if isinstance(value, Mapping):
        name = [str(value[key]) for key in _CHOICES if key in value]
        rest = [_setting(str(key), value_label(item)) for key, item in value.items() if key not in _CHOICES]
        return "-".join([*name, *rest])
    if isinstance(value, (list, tuple)):
        return "+".join(value_label(item) for item in value)
    return f"{value:g}" if isinstance(value, float) and float(f"{value:g}") == value else str(value)


def told_apart(values: Sequence[Any]) -> list[str]:
    """Return a text for each value of a column; sections show only the settings that others of their name have not.

    >>> told_apart([{"name": "sgd", "lr": 1.0, "momentum": 0.9}, {"name": "sgd", "lr": 2.0, "momentum": 0.9}, "muon"])
    ['sgd-lr1', 'sgd-lr2', 'muon']
    """
    given = [_given(value) for value in values]
    texts = []
    for value in given:
        if isinstance(value, Mapping):
            chosen = {key: value[key] for key in _CHOICES if key in value}
            others = [one for one in given if isinstance(one, Mapping) and chosen.items() <= one.items()]
            if chosen:
                alike = {key for key in value if all(key in one and one[key] == value[key] for one in others)}
                value = {**chosen, **{key: value[key] for key in value if key not in alike}}
        texts.append(value_label(value))
    return texts


def folder_name(changes: Mapping[str, Any]) -> str:
    """Return the name of a point's folder; ``all`` for one that changes nothing.

    Args:
        changes: dotted keys to values. That of ``label`` names a method, and stands for itself.

    Raises:
        InputError: for a label of which nothing is left in a folder's name.
    """
    parts = []
    for key, title in short_keys(list(changes)).items():
        whole = value_label(changes[key])
        if key == LABEL:
            parts.append(_fit_for_folders(whole))
            if not parts[-1]:
                raise InputError(f"label: got {whole!r}; expected a name with letters or digits")
            continue
        # between two settings
        short = whole if len(whole) <= _SHORT else whole[:_SHORT].rpartition("-")[0] or whole[:_SHORT]
        parts.append(_with_hash(f"{title}={short}", f"{title}={whole}", changes[key]))
    name = ",".join(parts) or "all"
    return _with_hash(name, name, changes)


def former_folder_name(changes: Mapping[str, Any]) -> str:
    """Return what a point's folder was called in 0.1, before names were short."""
    whole = ",".join(f"{title}={value_label(changes[key])}" for key, title in short_keys(list(changes)).items())
    return _with_hash(whole or "all", whole or "all", changes, digits=8)


def _with_hash(text: str, whole: str, value: Any, digits: int = 6) -> str:
    """Return a text as a folder's name can hold it, with a hash of the value where that is not the whole."""
    name = _fit_for_folders(text)[:_LONGEST].strip("-.")
    if name == whole.replace("/", "-"):
        return name
    return f"{name}-{hashlib.sha256(repr(redact_data(_plain(value))).encode()).hexdigest()[:digits]}"


def _fit_for_folders(text: str) -> str:
    return re.sub(r"[^\w.,=+-]+", "-", text).strip("-.")


def _given(value: Any) -> Any:
    """Return settings as a mapping of what chose them and the keys that were given; anything else as it is."""
    if not hasattr(value, "model_fields_set"):
        return value
    whole = _plain(value)
    if isinstance(whole, str):
        return whole
    return {key: whole[key] for key in whole if key in _CHOICES or key in value.model_fields_set}


def _plain(value: Any) -> Any:
    """Return a value as plain data; optimizers, which bring torch, are only looked at where there are settings."""
    if not _has_settings(value):
        return plain(value, ())
    from simdist.scenario import KINDS

    return plain(value, KINDS)


def _has_settings(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_has_settings, value.values()))
    return any(map(_has_settings, value)) if isinstance(value, (list, tuple)) else isinstance(value, BaseModel)


def _setting(key: str, label: str) -> str:
    """Return ``rank4``, but ``path=links.csv`` and ``1=0.5``, where nobody could tell the key from its value."""
    return f"{key}{label}" if key[-1:].isalpha() and label[:1].isdigit() else f"{key}={label}"
