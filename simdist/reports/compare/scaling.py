"""Times, bytes and winners against the number of workers, which a report's text, table and figures all show."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property

import numpy as np

from simdist.reports.compare.comparison import OWN_NETWORK, Comparison
from simdist.reports.compare.fastest_ranges import FastestRange, find_fastest_ranges
from simdist.reports.compare.loss_metrics import Target
from simdist.reports.compare.methods import Method
from simdist.reports.compare.timings import Timings, log_seconds_to_targets, mean_step_seconds
from simdist.reports.compare.winners import list_winners
from simdist.storage.labels import format_setting, rate_label
from simdist.storage.stored_mesh import get_mesh_shape


@dataclass(frozen=True, eq=False)
class ScalingSeries:
    """The same methods on growing meshes, at one target.

    Attributes:
        title: the settings that tell it from a report's other series; empty if there are none.
        sizes: ascending numbers of workers, and the comparison of the methods on each.
    """

    title: str
    sizes: Mapping[int, Comparison]

    @property
    def target(self) -> Target:
        return next(iter(self.sizes.values())).target

    @property
    def quantity(self) -> str:
        """What :meth:`measure_log_seconds` measures, as a phrase."""
        return f"time to {self.target.goal}" if self.target.exists else "time per step"

    @cached_property
    def lines(self) -> dict[str, dict[int, Method]]:
        """Label -> number of workers -> method."""
        lines: dict[str, dict[int, Method]] = {}
        for workers, own in self.sizes.items():
            for method in own.shown:
                lines.setdefault(method.label, {})[workers] = method
        return lines

    @cached_property
    def networks(self) -> dict[str, float | None]:
        """Up to three bandwidths that all sizes have, by name, or else None for each run's own network."""
        # Without bytes on the slow links, as on one site, a time holds at every bandwidth.
        rates = [
            {*own.timings.common}
            for own in self.sizes.values()
            if any(run.bottleneck_bytes_per_step != 0 for run in own.shown_runs)
        ]
        common = Timings({}, tuple(sorted(set.intersection(*rates))) if rates else (), {})
        return {rate_label(rate): rate for rate in common.panel_bandwidths()} or {OWN_NETWORK: None}

    def measure_log_seconds(self, label: str, workers: int, rate: float | None) -> list[float]:
        """Return each seed's log seconds to the target, infinite if it is missed. Without a target, those of a step."""
        timings = self.sizes[workers].timings
        steps = timings.at_bandwidth(rate) if rate is not None and rate in timings.common else timings.own
        method = self.lines[label][workers]
        if not self.target.exists:
            seconds = [mean_step_seconds(run, steps[run]) for run in method.runs]
            return [math.log(one) if one else -math.inf for one in seconds]
        by_seed = log_seconds_to_targets([method], np.array([self.target.loss]), [steps], self.target.curve)[label]
        return [float(logs[0, 0]) for logs in by_seed.values()]

    @cached_property
    def traffic(self) -> dict[str, dict[str, dict[int, float]]]:
        """Mean bytes per worker and step, as kind -> label -> number of workers -> bytes.

        The kinds are ``total``, and ``slow-link`` if that is known on all sizes.
        """
        sent = {workers: own.data.traffic for workers, own in self.sizes.items()}
        kinds = [kind for kind in ("total", "slow-link") if all(kind in own for own in sent.values())]
        return {
            kind: {label: {at: sent[at][kind][label] / at for at in line} for label, line in self.lines.items()}
            for kind in kinds
        }

    @cached_property
    def winners(self) -> dict[int, list[FastestRange]]:
        """The fastest methods by bandwidth on each number of workers, without one site alone."""
        return {workers: _list_fastest_methods(own) for workers, own in self.sizes.items()}

    @cached_property
    def one_site(self) -> dict[int, FastestRange]:
        """The range in which one site alone beats all methods, for each number of workers that has one."""
        firsts = {workers: fastest for workers, own in self.sizes.items() for fastest in list_winners(own)[:1]}
        return {workers: fastest for workers, fastest in firsts.items() if fastest.is_one_site}

    def describe_mesh(self, workers: int) -> str:
        """Return the mesh of that many workers, or an empty string if the methods have their own."""
        own = self.sizes[workers]
        first, *others = {get_mesh_shape(run) for run in own.shown_runs}
        if others or own.has_scripts:
            return ""
        sizes = {f"mesh.{axis}": size for axis, size in asdict(first).items() if size > 1}
        return " × ".join(format_setting(key, size) for key, size in sizes.items())


def _list_fastest_methods(comparison: Comparison) -> list[FastestRange]:
    rates = comparison.timings.common
    if comparison.lacks_losses and comparison.has_simulated_time and min(len(rates), len(comparison.shown)) > 1:
        seconds = comparison.data.step_seconds
        curves = {label: {rate: seconds[rate_label(rate)][label] for rate in rates} for label in comparison.first_runs}
        return find_fastest_ranges(curves, {})
    return list_winners(replace(comparison, alone={}, shared=comparison.data))


def list_scaling_series(comparison: Comparison) -> list[ScalingSeries]:
    """Return the comparison's series; none unless its methods were run on several sizes of the mesh."""
    return [ScalingSeries(title, sizes) for title, sizes in comparison.by_workers.items()]
