"""The loss that each method reaches within a simulated time, by bandwidth.

It is the inverse of the time to a target: a method reaches a loss within a time exactly if its time to that loss is no
longer. Runs with token budgets give final losses. Any other run that the time cuts short gives a loss from the middle
of its schedule, which is higher than that of a schedule planned for the time.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import parse_time, round_to_digits
from simdist._src.reports.compare.budgets import find_best_losses
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.confidence_intervals import Interval, mean_over_seeds
from simdist._src.reports.compare.interpolation import interpolate_columns
from simdist._src.reports.compare.loss_metrics import UNSENT_SECONDS, LossKind, loss_curve, read_paid_seconds
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.one_site import name_one_site
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column

#: The limits among which the reader of a page can choose, in each decade.
_STOPS = (1, 1.2, 1.5, 2, 2.5, 3, 4, 5, 6, 8)


class ReachedLosses(NamedTuple):
    """The losses of one method or of one site alone, on several networks.

    Attributes:
        losses: the mean over seeds; NaN where the time ends before a seed's first loss.
        is_final: whether the loss is that of finished runs, and not from the middle of a schedule.
    """

    losses: Interval[Column]
    is_final: Any


def parse_time_limit(value: float | str | None, name: str) -> float | None:
    """Return the seconds of the option ``name``. Raise InputError unless it is None or a positive time."""
    try:
        seconds = None if value is None else parse_time(value)
    except ValueError as error:
        raise InputError(f"{name}: {error}") from None
    if seconds == 0:
        raise InputError(f"{name}: got {value!r}; expected a positive time, such as 30s")
    return seconds


def list_timed_methods(comparison: Comparison) -> list[Method]:
    """Return the methods that have losses, if all have times at several bandwidths. A figure may draw only some."""
    if len(comparison.timings.common) < 2 or not comparison.has_simulated_time:
        return []
    kind = comparison.target.kind
    return [method for method in comparison.methods if all(len(loss_curve(run.steps, kind)[0]) for run in method.runs)]


def choose_time_limit(comparison: Comparison) -> float:
    """Return the user's limit in seconds, or else a round one in which all runs end at the highest bandwidth.

    With token budgets, it is the limit in which no method runs out of them there.
    """
    if comparison.time_limit is not None:
        return comparison.time_limit
    runs = [run for method in list_timed_methods(comparison) for run in method.runs]
    ends = [times[-1] for times in _list_times(comparison, runs, comparison.timings.common[-1])]
    if all(run.budgets and not run.final_budget for run in runs):
        return round_to_digits(min(ends), 2, math.floor)
    return round_to_digits(max(ends), 2, math.ceil)


def list_time_limits(comparison: Comparison) -> list[float]:
    """Return :func:`choose_time_limit`, and round limits from the first loss to the last on any bandwidth."""
    runs = [run for method in list_timed_methods(comparison) for run in method.runs]
    rates = comparison.timings.common
    low = min(times[0] for times in _list_times(comparison, runs, rates[-1]))
    high = max(times[-1] for times in _list_times(comparison, runs, rates[0]))
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    stops = [float(f"{stop}e{power}") for power in powers for stop in _STOPS]
    last = next(stop for stop in stops if stop >= high)
    return sorted({choose_time_limit(comparison), *(stop for stop in stops if low <= stop <= last)})


def measure_losses(comparison: Comparison, method: Method, limit: float, rates: Iterable[float]) -> ReachedLosses:
    """Return a method's losses within ``limit`` seconds at bandwidths between the simulated ones."""
    simulated = comparison.timings.list_simulated(method)
    timed = {run: {rate: tables[run] for rate, tables in simulated.items()} for run in method.runs}
    networks = [{run: _interpolate_steps(timed[run], rate) for run in method.runs} for rate in rates]
    return _read_losses(networks, limit, comparison.target.kind)


def measure_one_site_loss(comparison: Comparison, limit: float) -> dict[str, ReachedLosses]:
    """Return the label and loss of the method that is best on one site within ``limit``; empty if none has a loss."""
    found = {}
    for method in (method for method in list_timed_methods(comparison) if method.label in comparison.alone):
        times = {"simulated_seconds": comparison.alone[method.label].seconds, UNSENT_SECONDS: np.zeros(1)}
        own = _read_losses([{run: {**run.steps, **times} for run in method.runs}], limit, comparison.target.kind)
        if np.isfinite(own.losses.mean[0]):
            found[name_one_site(method.label)] = own
    return dict(sorted(found.items(), key=lambda item: item[1].losses.mean[0])[:1])


def _list_times(comparison: Comparison, runs: Iterable[Run], rate: float) -> list[Column]:
    """Return the seconds at which each run has its losses."""
    kind = comparison.target.kind
    tables = (comparison.timings.steps[run][rate] for run in runs)
    return [read_paid_seconds(steps, kind)[loss_curve(steps, kind)[0]] for steps in tables]


def _interpolate_steps(by_rate: Mapping[float, StepColumns], rate: float) -> StepColumns:
    """Return a run's columns at a bandwidth, with times that are linear in 1 / bandwidth between simulated ones."""
    first = by_rate[min(by_rate)]
    names = first.keys() & {"simulated_seconds", UNSENT_SECONDS}
    times = {
        name: interpolate_columns({known: step_columns[name] for known, step_columns in by_rate.items()}, rate)
        for name in names
    }
    return {**first, **times}


def _read_losses(networks: Sequence[Mapping[Run, StepColumns]], limit: float, kind: LossKind) -> ReachedLosses:
    def is_final(run: Run, steps: StepColumns) -> bool:
        return run.finished and (bool(run.budgets) or read_paid_seconds(steps, kind)[-1] <= limit)

    seconds = np.array([limit])
    losses = [[find_best_losses(steps, seconds, kind)[0] for steps in tables.values()] for tables in networks]
    finals = [all(is_final(*item) for item in tables.items()) for tables in networks]
    return ReachedLosses(mean_over_seeds(np.transpose(losses)), np.array(finals))
