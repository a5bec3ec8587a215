"""Expansion of a sweep's value lists into all combinations, applied to a scenario or only to its timing settings."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.limits import check_point_count
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.sweep.naming import LABEL, folder_name

if TYPE_CHECKING:
    from simdist._src.runs.scenario.scenario import Scenario


@dataclass(frozen=True)
class GridPoint[S: Scenario | Conditions]:
    """One point of a parameter grid: its folder name, its overrides and the resulting settings."""

    name: str
    changes: dict[str, Any]
    scenario: S


def expand_grid[S: Scenario | Conditions](
    base: S,
    over: Mapping[str, Sequence[Any]],
    fixed: Mapping[str, Any] = {},
    methods: Mapping[str, Mapping[str, Any]] = {},
) -> list[GridPoint[S]]:
    """Return all points of a parameter grid in order, with the last key varying fastest.

    Args:
        over: the values to sweep, by dotted key.
        fixed: overrides applied to every point.
        methods: the overrides that define each method, by label.

    Raises:
        InputError: if a combination is invalid or there are too many.
    """
    check_point_count(over, methods=len(methods))
    points: dict[str, GridPoint[S]] = {}
    named = [({LABEL: label}, keys) for label, keys in methods.items()] or [({}, {})]
    for (label, keys), *values in itertools.product(named, *over.values()):
        changes = {**label, **dict(zip(over, values, strict=True))}
        name = folder_name(changes)
        try:
            point = GridPoint(name, changes, override(base, {**keys, **fixed, **changes}))
        except InputError as error:
            raise InputError(f"sweep point {name}: {error}") from None
        if name in points:
            raise InputError(
                f"got the sweep point {name} twice; expected different values for each key, and labels that differ in "
                "letters or digits"
            )
        points[name] = point
    return list(points.values())
