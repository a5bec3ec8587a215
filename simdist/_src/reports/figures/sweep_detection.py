"""Detection of methods that differ only in one ordered setting, such as rank."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from simdist._src.reports.compare.methods import Method
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.grouping import identify_runs
from simdist._src.runs.storage.labels import find_differing_settings, format_setting

#: a numeric codec argument, as in ``topk(fraction=0.01)``
_ARGUMENT = re.compile(r"(?<==)\d*\.?\d+(e-?\d+)?")


@dataclass(frozen=True)
class OrderedSweep:
    """Methods arranged along one numeric setting.

    Attributes:
        key: the dotted scenario key that varies.
        series: name -> value of ``key`` (ascending) -> method. A series is two or more methods that differ only in
            ``key``.
    """

    key: str
    series: Mapping[str, Mapping[float, Method]]

    @property
    def values(self) -> list[float]:
        """The distinct values of the swept setting, ascending."""
        return sorted({value for points in self.series.values() for value in points})

    @property
    def methods(self) -> list[Method]:
        return [method for points in self.series.values() for method in points.values()]


def find_sweep(methods: Sequence[Method], suffixes: tuple[str, ...] = ("",)) -> OrderedSweep | None:
    """Find the numeric setting along which the most methods can be lined up; return None if there is none.

    Only dotted scenario keys that end in one of ``suffixes`` are considered.
    """
    varied = find_differing_settings([method.runs[0].scenario for method in methods])
    keys = [key for key in varied if key.endswith(suffixes) and key != "seed"]
    # A user's label names either a whole series ("Dion") or one point of it ("Dion r=8").
    sweeps = [_group(methods, key, by_label) for key in keys for by_label in (True, False)]
    return max(
        (sweep for sweep in sweeps if sweep.series),
        key=lambda found: (len(found.methods), len(found.values)),
        default=None,
    )


def _group(methods: Sequence[Method], key: str, by_label: bool) -> OrderedSweep:
    points, scenarios = [], []
    for method in methods:
        settings = flatten_config(method.runs[0].scenario)
        if (parsed := _split_number(settings.get(key))) is not None:
            points.append((parsed[0], method))
            scenarios.append({**settings, key: parsed[1], "label": settings.get("label") if by_label else None})
    groups: dict[str, list[tuple[float, Method]]] = {}
    for place, point in zip(identify_runs(scenarios), points, strict=True):
        groups.setdefault(place.method, []).append(point)
    series = {}
    for fallback, members in groups.items():
        if len(dict(members)) == len(members) > 1:
            # prefer the methods' labels, because the fallback names only what differs between the series
            first, *others = {
                method.label.replace(format_setting(key, value), "").strip(" ,") for value, method in members
            }
            name = first if first and not (others or "," in first or first in groups or first in series) else fallback
            series[name] = dict(sorted(members, key=lambda member: member[0]))
    return OrderedSweep(key, series)


def _split_number(value: Any) -> tuple[float, str | None] | None:
    """Split a setting into its number and the remaining text; return None if it has no number.

    >>> _split_number(8), _split_number("topk(fraction=0.01)"), _split_number("bf16")
    ((8.0, None), (0.01, 'topk(fraction=)'), None)
    """
    if isinstance(value, str) and (match := _ARGUMENT.search(value)):
        return float(match[0]), _ARGUMENT.sub("", value, count=1)
    return (float(value), None) if isinstance(value, int | float) and not isinstance(value, bool) else None
