"""The meaning of a stored ``compute`` section, which lists ``mfu`` and ``software`` whether or not they were given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: Keys that every release since 0.4 stores, and that a hand-written section does not list together.
_STORED_KEYS = frozenset({"software", "mfu", "mbu", "products", "factorisation", "speeds", "groups", "stragglers"})
_STORED_MFU = 0.4
_LATEST_FIT = 3
_DEVICES_WITHOUT_SOFTWARE = ("cpu-core", "custom")


def upgrade_compute(section: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a stored section with the keys that keep its times, or None if it is hand-written or older than 0.4."""
    if not section.keys() >= _STORED_KEYS:
        return None
    upgraded = dict(section)
    if section["software"] is not None and section["mfu"] != _STORED_MFU:  # the user has given or edited it
        upgraded["uses_mfu"] = True
    upgraded.setdefault("fit", 1 if _is_fitted(upgraded) else _LATEST_FIT)
    return upgraded


def normalize_software(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``software`` and ``fit`` in one spelling for all sections that time their passes alike."""
    software = None if section.get("device") in _DEVICES_WITHOUT_SOFTWARE else section.get("software")
    fit = section.get("fit", _LATEST_FIT) if _is_fitted(section) else _LATEST_FIT
    if software in ("fused", "unknown") and fit in (1, 2):
        # ``fused`` was the default. ``unknown`` has kept the constants that it had in the second fit.
        return {"software": "unknown", "fit": 1 if fit == 1 else _LATEST_FIT}
    return {"software": software, "fit": fit}


def _is_fitted(section: Mapping[str, Any]) -> bool:
    is_gpu = section.get("device") not in _DEVICES_WITHOUT_SOFTWARE
    return is_gpu and section.get("software") is not None and not section.get("uses_mfu")
