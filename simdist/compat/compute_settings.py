"""The meaning of a stored ``compute`` section, which lists ``mfu`` and ``software`` whether or not they were given."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: Keys that every release since 0.4 stores, and that a hand-written section does not list together.
_STORED_KEYS = frozenset({"software", "mfu", "mbu", "products", "factorisation", "speeds", "groups", "stragglers"})
_STORED_MFU = 0.4
#: The same for the releases before it.
_EARLY_KEYS = frozenset({"device", "mfu", "mbu", "peak_flops", "speeds", "profile", "stragglers"})
#: The fourth fit has changed only ``cpu-core``.
LATEST_GPU_FIT = 3
_LATEST_FIT = 4
_DEVICES_WITHOUT_SOFTWARE = ("cpu-core", "custom")


def upgrade_compute(section: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a stored section with the keys that keep its times, or None if it is hand-written or older than 0.4."""
    if not section.keys() >= _STORED_KEYS:
        return None
    upgraded = dict(section)
    if section["software"] is not None and section["mfu"] != _STORED_MFU:  # the user has given or edited it
        upgraded["uses_mfu"] = True
    upgraded.setdefault("fit", 1 if _is_fitted(upgraded) else LATEST_GPU_FIT)
    return upgraded


def pin_early_fit(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return a section with the ``fit`` that keeps its times, if a release before 0.4 has stored it."""
    is_early = section.keys() >= _EARLY_KEYS and section["device"] == "cpu-core"
    return {"fit": LATEST_GPU_FIT, **section} if is_early else dict(section)


def normalize_software(section: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``software`` and ``fit`` in one spelling for all sections that give the same times."""
    if section.get("device") == "cpu-core":
        fit = pin_early_fit(section).get("fit", _LATEST_FIT)
        return {"software": None, "fit": LATEST_GPU_FIT if fit in (1, 2) else fit}
    software = None if section.get("device") in _DEVICES_WITHOUT_SOFTWARE else section.get("software")
    fit = section.get("fit", _LATEST_FIT) if _is_fitted(section) else _LATEST_FIT
    if software in ("fused", "unknown") and fit in (1, 2):
        # ``fused`` was the default. ``unknown`` has kept the constants that it had in the second fit.
        return {"software": "unknown", "fit": 1 if fit == 1 else _LATEST_FIT}
    return {"software": software, "fit": _LATEST_FIT if fit == LATEST_GPU_FIT else fit}


def _is_fitted(section: Mapping[str, Any]) -> bool:
    is_gpu = section.get("device") not in _DEVICES_WITHOUT_SOFTWARE
    return is_gpu and section.get("software") is not None and not section.get("uses_mfu")
