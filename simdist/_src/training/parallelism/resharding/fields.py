"""A nested optimizer or compression state as a flat dict of fields, named by dotted paths such as ``moments.0``."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from simdist._src.base.errors import InputError


def flatten_fields(state: Any, path: str = "") -> dict[str, Any]:
    """Return the leaves of plain data by path. A state that is itself a leaf has the single field ``state``."""
    if not isinstance(state, dict | list):
        return {path or "state": state}
    items = state.items() if isinstance(state, dict) else enumerate(state)
    return {name: leaf for key, item in items for name, leaf in flatten_fields(item, _join(path, key)).items()}


def unflatten_fields(like: Any, fields: dict[str, Any], path: str = "") -> Any:
    """Return ``fields`` in the structure of ``like``; the inverse of :func:`flatten_fields`."""
    if isinstance(like, dict):
        return {key: unflatten_fields(item, fields, _join(path, key)) for key, item in like.items()}
    if isinstance(like, list):
        return [unflatten_fields(item, fields, _join(path, index)) for index, item in enumerate(like)]
    return fields[path or "state"]


def check_fields(saved: dict[str, Any], initial: dict[str, Any], method: str) -> None:
    """Raise InputError if a saved field has no counterpart in the initial state, from which its layout follows."""
    before, after = ({(name, has_dims(leaf)) for name, leaf in fields.items()} for fields in (saved, initial))
    if differing := before ^ after:
        raise InputError(f"the {method} state {min(differing)[0]!r} does not match the initial state on the new mesh")


def has_dims(value: Any) -> bool:
    """Return whether ``value`` is a tensor with at least one dimension."""
    return isinstance(value, Tensor) and value.ndim > 0


def _join(path: str, key: str | int) -> str:
    return f"{path}.{key}" if path else str(key)
