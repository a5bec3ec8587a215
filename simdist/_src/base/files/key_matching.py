"""Key matching for user files that ignores letter case and surrounding whitespace."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeAlias

from simdist._src.base.settings.units import normalize_characters

#: The keys and list indices that lead to a nested value.
Location: TypeAlias = tuple[str | int, ...]

_REMARKS = frozenset({"comment", "comments", "description", "note", "notes", "remark", "remarks"})


def normalize_key(key: object) -> str:
    """Normalize a key's Unicode characters, surrounding whitespace and case for comparison."""
    return normalize_characters(str(key)).strip().casefold()


def find_key(name: str, keys: Collection[Any]) -> str | None:
    """Find ``name`` in ``keys``, falling back to a unique case- and whitespace-insensitive match, or return None.

    >>> find_key("text", ["ID", "Text "]), find_key("text", ["Text", "TEXT"])
    ('Text ', None)
    """
    if name in keys:
        return name
    folded = normalize_key(name)
    matches = [key for key in keys if normalize_key(key) == folded]
    return matches[0] if len(matches) == 1 else None


def locate_field(name: str, data: Any) -> tuple[Location, Any] | None:
    """Return the location and the value of a field, or None. Dots separate nested keys and list indices.

    >>> locate_field("answers.0.text", {"Answers": [{"text": "yes"}]})
    (('Answers', 0, 'text'), 'yes')
    """
    if isinstance(data, Mapping) and (key := find_key(name, data)) is not None:
        return (key,), data[key]
    if isinstance(data, list) and name.isdecimal() and int(name) < len(data):
        return (int(name),), data[int(name)]
    first, _, rest = name.partition(".")
    if rest and (outer := locate_field(first, data)) and (inner := locate_field(rest, outer[1])):
        return (*outer[0], *inner[0]), inner[1]
    return None


def format_location(location: Location) -> str:
    """Return the dotted name that :func:`locate_field` resolves to ``location``."""
    return ".".join(map(str, location))


def canonicalize_keys(data: Mapping[Any, Any], known: Iterable[str]) -> dict[Any, Any]:
    """Return ``data`` with the ``known`` keys in their standard spelling. No entry overwrites another."""
    missing = {name.casefold(): name for name in known if name not in data}
    return {missing.pop(normalize_key(key), key) if missing else key: value for key, value in data.items()}


def drop_remarks(data: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return ``data`` without free-text annotations such as ``description``."""
    return {key: value for key, value in data.items() if normalize_key(key) not in _REMARKS}
