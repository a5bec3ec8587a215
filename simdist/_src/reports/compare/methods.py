"""Methods, the unit of comparison in a report: groups of runs that are averaged over seeds.

Runs of a method that differ in tuned hyperparameters (learning rate, momentum, weight decay) form its settings. The
setting with the lowest mean final loss represents the method; the others are kept for the tables.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.confidence_intervals import Interval, mean_interval, mean_over_seeds
from simdist._src.reports.compare.loss_metrics import (
    CurveKind,
    LossKind,
    Target,
    choose_loss_kind,
    final_loss,
    lacks_loss,
    loss_curve,
    round_target_up,
    time_to_loss,
)
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.grouping import RunIdentity, format_hyperparameters, group_by, identify_runs
from simdist._src.runs.storage.labels import format_setting
from simdist._src.runs.storage.run_reader import Run


@dataclass(frozen=True, eq=False)
class HyperparameterSetting:
    """One hyperparameter setting of a method: runs that differ only in their seed.

    Attributes:
        values: the values of those hyperparameters that vary among the method's runs.
        runs: one run per seed, sorted by seed.
        repeats: duplicate runs of the same seeds, excluded from statistics.
        kind: whether settings are compared by validation or training loss.
    """

    values: Mapping[str, Any]
    runs: tuple[Run, ...]
    repeats: tuple[Run, ...]
    kind: LossKind

    @property
    def label(self) -> str:
        """The values as a short label, for example ``lr 0.01, momentum 0.9``."""
        return format_hyperparameters(self.values)

    @cached_property
    def losses(self) -> dict[int, float]:
        """Final loss by seed: infinity if the run diverged, and no entry if it is otherwise unfinished or has none."""
        ended = [run for run in self.runs if run.finished or run.diverged]
        return {run.seed: final_loss(run, self.kind) for run in ended if not lacks_loss(run, self.kind)}

    @property
    def loss(self) -> float:
        """Mean final loss; infinity if any seed diverged or no run finished."""
        return math.fsum(self.losses.values()) / len(self.losses) if self.losses else math.inf


@dataclass(frozen=True, eq=False)
class Method:
    """A group of runs that differ only in seed and tuned hyperparameters.

    Attributes:
        label: the method's name in tables and figures.
        settings: all hyperparameter settings that were tried, best first.
    """

    label: str
    settings: tuple[HyperparameterSetting, ...]

    @property
    def runs(self) -> tuple[Run, ...]:
        """The runs with the best hyperparameters, one per seed."""
        return self.settings[0].runs

    @property
    def averaged_runs(self) -> tuple[Run, ...]:
        """The runs whose curves are averaged: the finished runs, or all runs if none finished."""
        return tuple(run for run in self.runs if run.finished) or self.runs

    def lacks_loss(self, kind: LossKind) -> bool:
        """Return whether the method is a launched script that reported no such loss."""
        return all(lacks_loss(run, kind) for run in self.runs)

    def starts_below(self, target: Target) -> bool:
        """Return whether a seed's first value already beats the target, so that its cost is only an upper bound."""
        return any(target.is_passed_early(run.steps) for run in self.runs)

    def mean(self, name: str) -> Interval[Any]:
        """Return the mean of a metric over seeds, with its confidence interval.

        Args:
            name: a key of ``summary.json`` or a column of ``steps.parquet``. A column is averaged per step, over the
                steps that all seeds completed.

        Raises:
            InputError: if ``name`` is neither.
        """
        if name in self.runs[0].steps:
            columns = [run.steps[name] for run in self.runs]
            return mean_over_seeds([column[: min(map(len, columns))] for column in columns])
        if not any(name in run.summary for run in self.runs):
            known = sorted({*self.runs[0].summary, *self.runs[0].steps})
            raise InputError(f"got {name!r}; expected a key of summary.json or a column of steps.parquet: {known}")
        # summary.json stores a non-finite loss as null
        values = [math.inf if run.diverged and "loss" in name else run.summary.get(name) for run in self.runs]
        return mean_interval([float(value) for value in values if isinstance(value, int | float)])

    @property
    def grid_edges(self) -> list[str]:
        """A description of each best hyperparameter value that is the smallest or largest one tried."""
        best = self.settings[0].values
        edges = []
        for key, value in best.items():
            tried = self._tried_values(key)
            if not isinstance(value, int | float) or isinstance(value, bool) or len(tried) < 2:
                continue
            # zero is a natural lower bound, not an open edge
            if value == max(tried) or (value == min(tried) and value != 0):
                side = "highest" if value == max(tried) else "lowest"
                edges.append(f"{format_setting(key, value)} is the {side} tried")
        return edges

    def _tried_values(self, key: str) -> set[float]:
        """Return the values tried for hyperparameter ``key`` while the other hyperparameters were at their best.

        If there is only one such value, return all values tried for ``key``.
        """
        other_values = [canonical_json({**setting.values, key: None}) for setting in self.settings]
        matching = [
            setting
            for setting, others in zip(self.settings, other_values, strict=True)
            if others == other_values[0] and setting.losses
        ]
        tried = matching if len(matching) > 1 else [setting for setting in self.settings if setting.losses]
        return {value for setting in tried if isinstance(value := setting.values.get(key), int | float)}

    def split_settings(self) -> list[Method]:
        """Return one :class:`Method` per hyperparameter setting of this method, sorted by the values."""
        ordered = sorted(self.settings, key=lambda setting: [_sortable(value) for value in setting.values.values()])
        return [replace(self, label=setting.label or self.label, settings=(setting,)) for setting in ordered]


def group_methods(runs: Sequence[Run], by: Sequence[str] | None = None) -> list[Method]:
    """Group runs into methods, in order of first occurrence.

    Args:
        by: dotted scenario keys on which runs must agree to count as one method; by default all keys except the seed,
            tuned hyperparameters and execution settings.

    Raises:
        InputError: if no scenario has a key in ``by``.
    """
    kind = choose_loss_kind(runs, points=1) if runs else "validation"
    identities = identify_runs([run.scenario for run in runs], by)
    methods = []
    for label, members in group_by(zip(identities, runs, strict=True), lambda member: member[0].method).items():
        settings = group_by(members, lambda member: canonical_json(member[0].setting)).values()
        methods.append(Method(label, _sort_settings([_build_setting(some, kind) for some in settings])))
    return methods


def find_lower_target(methods: Sequence[Method], target: Target) -> Target | None:
    """Return the lowest loss that two methods reach with every seed, or None if it is not below ``target``."""
    ends = {method.label: max(final_loss(run, target.kind) for run in method.averaged_runs) for method in methods}
    first, *others = sorted(ends, key=lambda label: ends[label])
    if not others or not ends[others[0]] < target.loss:
        return None
    rule = f"the lowest that two methods reach with every seed: {first} and {others[0]}"
    return Target(ends[others[0]], target.kind, rule)


def find_lowest_losses(methods: Sequence[Method], kind: CurveKind) -> dict[str, float]:
    """Return the lowest loss that each method reaches with every seed, if all its seeds finished and improved."""
    best = {}
    for method in methods:
        curves = [loss_curve(run.steps, kind)[1] for run in method.runs]
        finished = all(run.finished and not run.diverged for run in method.runs)
        if finished and all(len(curve) == 1 or (len(curve) and curve[-1] < curve[0]) for curve in curves):
            best[method.label] = max(float(np.nanmin(curve)) for curve in curves)
    return best


def find_shared_loss(methods: Sequence[Method], target: Target) -> float | None:
    """Return the lowest loss of all methods that finished and improved, if one of them misses a default target."""
    if target.by_hand or not target.exists:
        return None
    highest = max(find_lowest_losses(methods, target.curve).values(), default=-math.inf)
    return round_target_up(highest) if highest > target.loss else None


def list_reaching(methods: Sequence[Method], target: Target) -> list[str]:
    """Return the labels of the methods that reach a target with every seed."""
    return [
        method.label
        for method in methods
        if all(time_to_loss(run.steps, target.loss, target.curve) is not None for run in method.runs)
    ]


def share_target(methods: Sequence[Method], target: Target) -> Target:
    """Return the lowest shared loss if only one method or a minority reaches ``target``, and otherwise ``target``."""
    loss = find_shared_loss(methods, target)
    if loss is None or len(list_reaching(methods, target)) >= max(
        2, len(find_lowest_losses(methods, target.curve)) / 2
    ):
        return target
    return replace(target, loss=loss, rule="the lowest that the methods share")


def _build_setting(members: Sequence[tuple[RunIdentity, Run]], kind: LossKind) -> HyperparameterSetting:
    by_seed: dict[int, Run] = {}
    repeats = []
    for _, run in sorted(members, key=lambda member: (member[0].seed, not member[1].finished)):
        if by_seed.setdefault(run.seed, run) is not run:
            repeats.append(run)
    return HyperparameterSetting(members[0][0].setting, tuple(by_seed.values()), tuple(repeats), kind)


def _sort_settings(settings: Sequence[HyperparameterSetting]) -> tuple[HyperparameterSetting, ...]:
    """Sort settings by mean final loss; those with fewer seeds come last because their means are noisier."""
    max_seeds = max(len(setting.losses) for setting in settings)
    ordered = sorted(
        settings, key=lambda setting: (len(setting.losses) < max_seeds or math.isinf(setting.loss), setting.loss)
    )
    return tuple(ordered)


def _sortable(value: Any) -> tuple[bool, float, str]:
    number = isinstance(value, int | float)
    return not number, float(value) if number else 0.0, str(value)
