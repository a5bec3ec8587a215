"""The compared runs' times under several networks, from their own and from re-timings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from simdist.results.compare.loss_metrics import LossKind, reached
from simdist.results.compare.methods import Method
from simdist.results.config_diff import canonical
from simdist.results.io.run_reader import Retiming, Run, Steps, bandwidth_of
from simdist.results.io.schemas import Column

#: how a run was carried out, which changes none of its values
_HOW = ("name", "engine", "checkpoint", "diagnostics")


@dataclass(frozen=True)
class Timings:
    """Times by bandwidth, all else about network and compute being equal.

    Attributes:
        steps: run -> bandwidth in bit/s -> columns; a run whose network has no single bandwidth has no entry.
        common: bandwidths that every run was timed at, ascending.
        conditions: the shared settings of all that decides seconds, or None where the runs have none in common.
    """

    steps: Mapping[Run, Mapping[float, Steps]]
    common: tuple[float, ...]
    conditions: Mapping[str, Any] | None

    def panels(self) -> tuple[float, ...]:
        """Return the lowest, the middle and the highest of the common bandwidths (fewer if there are fewer)."""
        count = len(self.common)
        return tuple(dict.fromkeys(self.common[at] for at in (0, count // 2, count - 1))) if count else ()

    def under(self, rate: float) -> dict[Run, Steps]:
        """Return the columns of every run at a common bandwidth."""
        return {run: by_rate[rate] for run, by_rate in self.steps.items()}


def log_seconds(
    methods: Sequence[Method], targets: Column, under: Sequence[Mapping[Run, Steps]], kind: LossKind
) -> dict[str, dict[int, Column]]:
    """Return log simulated seconds [targets, networks] to each loss, by method and seed; infinity: never reached.

    Args:
        under: for each network the columns of every run.
    """
    found: dict[str, dict[int, Column]] = {}
    for method in methods:
        for run in method.runs:
            tables = [network[run] for network in under]
            seconds = [reached(steps, steps["simulated_seconds"], targets, kind) for steps in tables]
            with np.errstate(divide="ignore"):
                found.setdefault(method.label, {})[run.seed] = np.log(np.stack(seconds, axis=-1))
    return found


def joined(runs: Sequence[Run]) -> list[Run]:
    """Return each training once, with its times under all bandwidths that it was repeated at.

    Runs are the same training where nothing but bandwidth differs between their settings, and their parameters end in
    the same bits. Where workers do not wait for each other bandwidth changes these, and each run stays as it is.
    """
    found: dict[str, Run] = {}
    for run in runs:
        how = {key: value for key, value in run.scenario.items() if key not in (*_HOW, "network", "compute", "overlap")}
        ended = run.summary.get("params_sha256") if run.finished else None
        rate = bandwidth_of(run.conditions)
        key = canonical([how, all_but_bandwidth(run.conditions), ended]) if ended and rate else str(run.path)
        if key in found and rate is not None:
            first = found[key]
            again = Retiming(run.path, rate, run.conditions, run.steps)
            found[key] = replace(first, retimed=(*first.retimed, again, *run.retimed))
        else:
            found[key] = run
    return [*found.values()]


def timings(runs: Sequence[Run]) -> Timings:
    """Collect the runs' own times and re-timings that differ in nothing but bandwidth.

    Where re-timings exist under several such conditions, the one that covers most runs, then most bandwidths, is
    taken (at a tie the first run's own). A run that was never timed under it keeps its own network.
    """
    tables: dict[str, dict[Run, dict[float, Steps]]] = {}
    meaning: dict[str, Mapping[str, Any]] = {}
    for run in runs:
        own = bandwidth_of(run.conditions)
        timed = [] if own is None else [(own, run.conditions, run.steps)]
        timed += [(one.bandwidth, one.conditions, one.steps) for one in run.retimed]
        for rate, conditions, steps in timed:
            key = all_but_bandwidth(conditions)
            meaning.setdefault(key, conditions)
            tables.setdefault(key, {}).setdefault(run, {}).setdefault(rate, steps)
    chosen = max(tables, key=lambda key: (len(tables[key]), sum(map(len, tables[key].values()))), default="")
    result = {}
    for run in runs:
        own_times = tables.get(all_but_bandwidth(run.conditions), {})
        if times := tables.get(chosen, {}).get(run) or own_times.get(run, {}):
            result[run] = dict(sorted(times.items()))
    shared = set.intersection(*(set(times) for times in result.values())) if len(result) == len(runs) else set()
    covers_all = len(tables.get(chosen, {})) == len(runs)
    return Timings(result, tuple(sorted(shared)), meaning[chosen] if covers_all and chosen else None)


def all_but_bandwidth(conditions: Mapping[str, Any]) -> str:
    """Return a text that is equal for conditions that differ in nothing but bandwidth."""
    # A paced run follows the same simulated clock, so its mode is no difference. What is null is switched off, and
    # another version may not have it.
    network = {
        key: value
        for key, value in conditions["network"].items()
        if value is not None and key not in ("bandwidth", "mode")
    }
    return canonical({**conditions, "network": network})
