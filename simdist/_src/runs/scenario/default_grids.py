"""The keys that a method tunes unless the user names them: all its learning rates and moving averages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, get_args

from pydantic import BaseModel

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Tunable
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.scenario import Scenario

#: The sections that make up a method. A badly set outer optimizer costs more than a momentum does, so it comes first.
_SECTIONS = ("schedule", "optimizer", "compression")
_RATE = "optimizer.lr"


def build_default_grids(scenario: Scenario) -> dict[str, list[float]]:
    """Return a grid around each of a scenario's settings that is marked as :class:`Tunable`, the most important first.

    A value has neighbors at half and twice itself, or a decay above 0.5 at half and twice its distance from 1. A
    setting that is zero is switched off, and stays so.

    >>> build_default_grids(Scenario(workload="teacher", optimizer={"name": "sgd", "lr": 1, "momentum": 0.9}))
    {'optimizer.lr': [0.5, 1.0, 2.0], 'optimizer.momentum': [0.8, 0.9, 0.95]}
    """
    found = [entry for section in _SECTIONS for entry in _list_tuned(getattr(scenario, section), section)]
    found.sort(key=lambda entry: (entry[0] != _RATE, not entry[0].startswith("schedule."), entry[2].is_decay))
    grids = {}
    for key, value, mark in found:
        is_near_one = mark.is_decay and 0.5 < value < 1
        lower, upper = (2 * value - 1, (1 + value) / 2) if is_near_one else (value / 2, 2 * value)
        values = [float(f"{lower:.4g}"), value, float(f"{upper:.4g}")]
        if value:
            grids[key] = [candidate for candidate in values if _is_valid(scenario, key, candidate)]
    return {key: values for key, values in grids.items() if len(values) > 1}


def _list_tuned(settings: Any, prefix: str) -> Iterator[tuple[str, float, Tunable]]:
    """Yield the dotted key, the value and the mark of each tuned number in a section."""
    if not isinstance(settings, BaseModel):
        return
    for name, field in type(settings).model_fields.items():
        key = f"{prefix}.{name}"
        value = getattr(settings, name)
        annotations: list[tuple[str, Any, Sequence[object]]] = [(key, value, field.metadata)]
        if isinstance(value, tuple):
            items = enumerate(zip(value, get_args(field.annotation), strict=False))
            annotations = [(f"{key}.{index}", item, get_args(annotation)) for index, (item, annotation) in items]
        for item_key, item, marks in annotations:
            yield from ((item_key, item, mark) for mark in marks if isinstance(mark, Tunable))
        yield from _list_tuned(value, key)


def _is_valid(scenario: Scenario, key: str, value: float) -> bool:
    try:
        override(scenario, {key: value})
    except InputError:
        return False
    return True
