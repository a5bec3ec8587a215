"""Display names of optimizers that earlier releases stored in results, and their current names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: labels found in stored run folders, and how they are displayed
_RENAMED = {
    "Orth-Dion, code's memory": "Orth-Dion (momentum)",
    "Orth-Dion, paper's memory": "Orth-Dion (paper EF)",
    "Polar, code's memory": "Polar (momentum)",
    "Unit columns, paper's memory": "Unit columns (paper EF)",
}


def modernize_label(label: str) -> str:
    """Return the display name of a stored label.

    >>> modernize_label("Orth-Dion, code's memory, rank d/8"), modernize_label("Muon")
    ('Orth-Dion (momentum), rank d/8', 'Muon')
    """
    for stored, displayed in _RENAMED.items():
        label = label.replace(stored, displayed)
    return label


def modernize_scenario(scenario: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a saved run config with its ``label`` translated to the current display name."""
    return {**scenario, "label": modernize_label(scenario["label"])} if scenario.get("label") else scenario
