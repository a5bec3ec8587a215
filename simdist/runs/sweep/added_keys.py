"""Settings that a stored scenario lacks: either the user has set them since, or a later release introduced them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from simdist.errors import InputError
from simdist.scenario import Scenario
from simdist.settings import Settings


def select_added_keys(missing: Iterable[str], saved: Mapping[str, Any], wanted: Mapping[str, Any]) -> list[str]:
    """Return those dotted keys of ``wanted``, among the ones that ``saved`` lacks, that the user must have set.

    These are the keys of a section that was null or empty, and the keys that are saved only if they are not default.
    """
    keys = list(missing)
    optional: tuple[str, ...] = ()
    if keys:
        with suppress(InputError):  # the paths in `wanted` may be those of another node
            optional = tuple(_iter_optional_keys(Scenario.from_dict(dict(wanted)), ""))
    return [key for key in keys if f"{key}.".startswith(optional) or _is_in_unset_section(saved, key)]


def _iter_optional_keys(value: Any, prefix: str) -> Iterator[str]:
    if isinstance(value, Settings):
        yield from (f"{prefix}{key}." for key in value.saved_if_changed)
        value = dict(value)
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _iter_optional_keys(item, f"{prefix}{key}.")


def _is_in_unset_section(saved: Mapping[Any, Any], key: str) -> bool:
    section, _, rest = key.partition(".")
    if not rest or section not in saved:
        return False
    value = saved[section]
    return not value or (isinstance(value, Mapping) and _is_in_unset_section(value, rest))
