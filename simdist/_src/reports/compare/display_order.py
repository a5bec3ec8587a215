"""The line style of each method, which stays the same in every figure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from simdist._src.runs.storage.schemas import SavedSweep
from simdist._src.runs.storage.sweep_order import read_optional_yaml

#: The index of the line style that a common method has in every figure.
_RESERVED_STYLES = {
    "AdamW": 0,
    "Muon": 1,
    "Dion": 2,
    "Orth-Dion": 3,
    "Orth-Dion (momentum)": 3,
    "DiLoCo": 4,
    "Streaming DiLoCo": 5,
    "MuLoCo": 6,
    "SparseLoCo": 8,
}
#: A label may say more than its method's name, as ``4-bit Muon`` and ``Orth-Dion d/4`` do.
_METHOD = re.compile(rf"(?<![\w-])({'|'.join(map(re.escape, _RESERVED_STYLES))})(?![\w-])")


def choose_style_indices(labels: Sequence[str]) -> list[int]:
    """Return a distinct index for each label: the one reserved for its method, or else the first that is free.

    >>> choose_style_indices(["mine", "Muon", "other"])
    [0, 1, 2]
    >>> choose_style_indices(["Muon", "mine", "AdamW"])
    [1, 2, 0]
    >>> choose_style_indices(["Orth-Dion, 4-bit", "8-bit Muon", "16-bit Muon", "8-bit Dion", "Dion"])
    [3, 1, 0, 4, 2]
    >>> choose_style_indices(["Orth-Dion d/4", "AdaDion", "Streaming DiLoCo with Muon", "Muon (all-to-all)"])
    [3, 0, 5, 1]
    >>> choose_style_indices(["SparseLoCo", "MuLoCo", "DiLoCo"])
    [8, 6, 4]
    """
    owners: dict[int, str] = {}
    for label in sorted(labels, key=lambda label: label not in _RESERVED_STYLES):
        if method := _METHOD.search(label):
            owners.setdefault(_RESERVED_STYLES[method[0]], label)
    reserved = {label: index for index, label in owners.items()}
    free = (index for index in count() if index not in owners)
    return [reserved[label] if label in reserved else next(free) for label in labels]


def sweep_method_index(folder: Path, scenario: Mapping[str, Any]) -> int | None:
    """Return the style index of a scenario's method in the folder's ``sweep.yaml``, or None if it is not listed."""
    labels = [*read_optional_yaml(folder / "sweep.yaml", SavedSweep).get("methods", {})]
    return choose_style_indices(labels)[labels.index(scenario["label"])] if scenario.get("label") in labels else None
