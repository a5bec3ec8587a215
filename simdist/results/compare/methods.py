"""Methods: what a report compares. Runs that differ in nothing but their seed are one, and are averaged.

Runs of one method that differ in tuned numbers (learning rates, momenta, weight decay) are its settings. The one with
the least mean final loss stands for the method; the others are kept.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from simdist.compat.labels import modernize_scenario
from simdist.errors import InputError
from simdist.results.compare.confidence_intervals import Interval, interval, over_first
from simdist.results.compare.grouping import Place, places, setting_words
from simdist.results.compare.labels import said
from simdist.results.compare.loss_metrics import LossKind, Target, final_loss, loss_kind
from simdist.results.config_diff import canonical
from simdist.results.io.run_reader import Run


@dataclass(frozen=True, eq=False)
class Setting:
    """Runs that differ in nothing but their seed.

    Attributes:
        values: the tuned keys that differ among the settings of its method, with its own values.
        runs: one for each seed, in their order.
        repeats: further runs of these seeds, which do not count.
        kind: of the final loss that settings are compared by.
    """

    values: Mapping[str, Any]
    runs: tuple[Run, ...]
    repeats: tuple[Run, ...]
    kind: LossKind

    @property
    def words(self) -> str:
        """Its values in words: ``lr 0.01, momentum 0.9``."""
        return setting_words(self.values)

    @cached_property
    def losses(self) -> dict[int, float]:
        """Final loss by seed, infinity where a run diverged; without runs that have not come to their end yet."""
        return {run.seed: final_loss(run, self.kind) for run in self.runs if run.finished or run.diverged}

    @property
    def loss(self) -> float:
        """Mean final loss; infinity where some seed diverged, or none came to its end."""
        return math.fsum(self.losses.values()) / len(self.losses) if self.losses else math.inf


@dataclass(frozen=True, eq=False)
class Method:
    """What differs from the others in more than seeds and tuned numbers.

    Attributes:
        label: its name in tables and figures.
        settings: all that were tried, the one that stands for it first, then by mean final loss.
    """

    label: str
    settings: tuple[Setting, ...]

    @property
    def runs(self) -> tuple[Run, ...]:
        """Those of the setting that stands for the method, one for each seed."""
        return self.settings[0].runs

    @property
    def curves(self) -> tuple[Run, ...]:
        """The runs whose curves are averaged: those that came to their end, else all."""
        return tuple(run for run in self.runs if run.finished) or self.runs

    def mean(self, name: str) -> Interval[Any]:
        """Return a mean over seeds with its interval.

        Args:
            name: a key of ``summary.json``; or a column of ``steps.parquet``, whose mean has a value for each step that
                all seeds got to.

        Raises:
            InputError: for a name that is neither.
        """
        if name in self.runs[0].steps:
            columns = [run.steps[name] for run in self.runs]
            return over_first([column[: min(map(len, columns))] for column in columns])
        if not any(name in run.summary for run in self.runs):
            known = sorted({*self.runs[0].summary, *self.runs[0].steps})
            raise InputError(f"got {name!r}; expected a key of summary.json or a column of steps.parquet: {known}")
        # a loss that is no number is null there
        values = [math.inf if run.diverged and "loss" in name else run.summary.get(name) for run in self.runs]
        return interval([float(value) for value in values if isinstance(value, int | float)])

    @property
    def open_ends(self) -> list[str]:
        """Say which tuned values of the best setting are the least or the greatest tried: a better may lie beyond."""
        best = self.settings[0].values
        found = []
        for key, value in best.items():
            tried = self._tried_with(key)
            if not isinstance(value, int | float) or isinstance(value, bool) or len(tried) < 2:
                continue
            # nothing lies below zero
            if value == max(tried) or (value == min(tried) and value != 0):
                found.append(f"{said(key, value)} is the {'highest' if value == max(tried) else 'lowest'} tried")
        return found

    def _tried_with(self, key: str) -> set[float]:
        """Return the values of a key that were tried beside the best others; beside any where that was one only."""
        beside = [canonical({**one.values, key: None}) for one in self.settings]
        alike = [one for one, others in zip(self.settings, beside, strict=True) if others == beside[0] and one.losses]
        tried = alike if len(alike) > 1 else [one for one in self.settings if one.losses]
        return {value for one in tried if isinstance(value := one.values.get(key), int | float)}

    def apart(self) -> list[Method]:
        """Return each setting as a method of its own, in the order of their values."""
        ordered = sorted(self.settings, key=lambda one: [_sortable(value) for value in one.values.values()])
        return [replace(self, label=one.words or self.label, settings=(one,)) for one in ordered]


def methods(runs: Sequence[Run], by: Sequence[str] | None = None) -> list[Method]:
    """Group runs into methods, in the order in which each first occurs.

    Args:
        by: dotted keys of scenarios that make a method; None: all but seeds, tuned numbers and how runs were carried
            out.

    Raises:
        InputError: for a key in ``by`` that no scenario has.
    """
    kind = loss_kind(runs, points=1) if runs else "validation"
    groups: dict[str, dict[str, list[tuple[Place, Run]]]] = {}
    for place, run in zip(places([modernize_scenario(run.scenario) for run in runs], by), runs, strict=True):
        groups.setdefault(place.method, {}).setdefault(canonical(place.setting), []).append((place, run))
    return [
        Method(label, _best_first([_setting(members, kind) for members in settings.values()]))
        for label, settings in groups.items()
    ]


def lower_target(methods: Sequence[Method], target: Target) -> Target | None:
    """Return the least loss that two methods reach with every seed; None where that is the target, or above it."""
    ends = {method.label: max(final_loss(run, target.kind) for run in method.curves) for method in methods}
    first, *others = sorted(ends, key=lambda label: ends[label])
    if not others or not ends[others[0]] < target.loss:
        return None
    rule = f"the lowest that two methods reach with every seed: {first} and {others[0]}"
    return Target(ends[others[0]], target.kind, rule)


def _setting(members: Sequence[tuple[Place, Run]], kind: LossKind) -> Setting:
    by_seed: dict[int, Run] = {}
    repeats = []
    for _, run in sorted(members, key=lambda member: (member[0].seed, not member[1].finished)):
        if by_seed.setdefault(run.seed, run) is not run:
            repeats.append(run)
    return Setting(members[0][0].setting, tuple(by_seed.values()), tuple(repeats), kind)


def _best_first(settings: Sequence[Setting]) -> tuple[Setting, ...]:
    """Sort by mean final loss; those with fewer seeds than others come after them, as luck weighs more there."""
    most = max(len(one.losses) for one in settings)
    return tuple(sorted(settings, key=lambda one: (len(one.losses) < most or math.isinf(one.loss), one.loss)))


def _sortable(value: Any) -> tuple[bool, float, str]:
    number = isinstance(value, int | float)
    return not number, float(value) if number else 0.0, str(value)
