"""Dataclass fields that are computed when they are first read."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any, cast

_REQUIRED: Any = object()


class Deferred[T]:
    """The function that computes the value of a :class:`LazyField`."""

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute: Callable[[], T] | None = compute

    def get(self) -> T:
        """Return the value, computing it only once."""
        if self._compute is not None:
            self._value = self._compute()
            self._compute = None
        return self._value


class LazyField[T]:
    """A field that is initialized with its value, or with a :class:`Deferred` one."""

    def __init__(self, default: T = _REQUIRED) -> None:
        self._default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is not None:
            value = vars(instance)[self._name]
            return cast("T", value.get() if isinstance(value, Deferred) else value)
        if self._default is _REQUIRED:
            raise AttributeError(self._name)  # tells ``dataclass`` that the field has no default
        return self._default

    def __set__(self, instance: object, value: T | Deferred[T]) -> None:
        vars(instance)[self._name] = value


def replace_lazily[T](instance: T, **changes: Any) -> T:
    """Like :func:`dataclasses.replace`, without computing deferred fields. Cached properties must not be affected."""
    changed = copy(instance)
    vars(changed).update(changes)
    return changed
