"""Every combination of some values, over a scenario or over what decides seconds."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Generic

from simdist.errors import InputError
from simdist.machine.limits import POINTS
from simdist.runs.sweep.naming import LABEL, folder_name, former_folder_name
from simdist.scenario.overrides import S, override


@dataclass(frozen=True)
class Point(Generic[S]):
    """One combination: its folder's name, the changed keys, and the settings."""

    name: str
    changes: dict[str, Any]
    scenario: S


def combined(
    base: S,
    over: Mapping[str, Sequence[Any]],
    fixed: Mapping[str, Any] = {},
    methods: Mapping[str, Mapping[str, Any]] = {},
) -> list[Point[S]]:
    """Return every combination in order, the last key varying fastest.

    Args:
        over: dotted keys to values.
        fixed: the same for all points.
        methods: labels to what makes each method.

    Raises:
        InputError: when a combination is not valid, naming the combination, or there are too many.
    """
    POINTS.check(math.prod(map(len, over.values())), " x ".join(over))
    found: dict[str, Point[S]] = {}
    named = [({LABEL: label}, keys) for label, keys in methods.items()] or [({}, {})]
    for (label, keys), *values in itertools.product(named, *over.values()):
        changes = {**label, **dict(zip(over, values, strict=True))}
        name = folder_name(changes)
        try:
            point = Point(name, changes, override(base, {**keys, **fixed, **changes}))
        except InputError as error:
            raise InputError(f"sweep point {name}: {error}") from None
        if name in found:
            raise InputError(
                f"got the sweep point {name} twice; expected different values for each key, and labels that differ in "
                "letters or digits"
            )
        found[name] = point
    return list(found.values())


def in_place(found: Sequence[Point[S]], out: Path) -> list[Point[S]]:
    """Return the points under the names that their folders have already: earlier versions had longer ones."""
    former = [former_folder_name(point.changes) for point in found]
    return [
        replace(point, name=name) if (out / name).is_dir() else point for point, name in zip(found, former, strict=True)
    ]
