"""Access to Ray's private names, which any Ray release may move or remove."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


def find_private(name: str) -> Any:
    """Return the object at ``module:attribute``, or None if the installed Ray lacks it."""
    try:
        return pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return None


@contextmanager
def patch_private(owner: str, attribute: str, replace: Callable[[Any], Any]) -> Iterator[bool]:
    """Temporarily set an attribute to ``replace(original)``, and yield whether the installed Ray has it.

    Args:
        owner: the module, or ``module:Class``, that holds the attribute.
    """
    holder = find_private(owner)
    if not hasattr(holder, attribute):
        yield False
        return
    original = getattr(holder, attribute)
    setattr(holder, attribute, replace(original))
    try:
        yield True
    finally:
        setattr(holder, attribute, original)
