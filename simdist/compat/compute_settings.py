"""The meaning of a stored ``compute`` section, which lists ``mfu`` and ``software`` whether or not they were given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: Keys that every release since 0.4 stores, and that a hand-written section does not list together.
_STORED_KEYS = frozenset({"software", "mfu", "mbu", "products", "factorisation", "speeds", "groups", "stragglers"})
_STORED_MFU = 0.4


def upgrade_compute(section: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a stored section with the keys that keep its times, or None if it is hand-written or older than 0.4."""
    if not section.keys() >= _STORED_KEYS:
        return None
    upgraded = dict(section)
    if section["software"] is not None and section["mfu"] != _STORED_MFU:  # the user has given or edited it
        upgraded["uses_mfu"] = True
    is_fitted = section["software"] is not None and not upgraded.get("uses_mfu")
    upgraded.setdefault("fit", 1 if is_fitted and section.get("device") not in ("cpu-core", "custom") else 2)
    return upgraded
