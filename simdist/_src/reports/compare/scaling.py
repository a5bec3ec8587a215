"""Times, bytes and winners against the number of workers, which a report's text, table and figures all show."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import cached_property

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.loss_metrics import Target, read_paid_seconds
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.timings import Timings, mean_step_seconds
from simdist._src.reports.compare.uncertainty import Readings, read_target_costs
from simdist._src.reports.compare.winners import list_winners
from simdist._src.runs.storage.labels import format_setting, rate_label
from simdist._src.runs.storage.stored_mesh import get_mesh_shape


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
        for workers, sized in self.sizes.items():
            for method in sized.shown:
                lines.setdefault(method.label, {})[workers] = method
        return lines

    @cached_property
    def networks(self) -> dict[str, float | None]:
        """Up to three bandwidths that all sizes have, by name, or else None for each run's own network."""
        # Without bytes on the slow links, as on one site, a time holds at every bandwidth.
        rates = [
            {*size.timings.common}
            for size in self.sizes.values()
            if any(run.bottleneck_bytes_per_step != 0 for run in size.shown_runs)
        ]
        common = Timings({}, tuple(sorted(set.intersection(*rates))) if rates else (), {})
        return {rate_label(rate): rate for rate in common.panel_bandwidths()} or {OWN_NETWORK: None}

    def read_seconds(self, label: str, workers: int, rate: float | None) -> Readings:
        """Return the log seconds to the target or, without a target, those of a step."""
        timings = self.sizes[workers].timings
        steps = timings.at_bandwidth(rate) if rate is not None and rate in timings.common else timings.own
        method = self.lines[label][workers]
        if self.target.exists:
            return read_target_costs(method, self.target, lambda run: read_paid_seconds(steps[run], self.target.curve))
        seconds = {run.seed: mean_step_seconds(run, steps[run]) for run in method.runs}
        return Readings(
            {seed: math.log(duration) if duration else -math.inf for seed, duration in seconds.items()}, None
        )

    def measure_log_seconds(self, label: str, workers: int, rate: float | None) -> list[float]:
        """Return each seed's value of :meth:`read_seconds`, which is infinite if it misses the target."""
        return [*self.read_seconds(label, workers, rate).by_seed.values()]

    @cached_property
    def traffic(self) -> dict[str, dict[str, dict[int, float]]]:
        """Mean bytes per worker and step, as kind -> label -> number of workers -> bytes.

        The kinds are ``total``, and ``slow-link`` if that is known on all sizes.
        """
        sent = {workers: sized.data.traffic for workers, sized in self.sizes.items()}
        kinds = [kind for kind in ("total", "slow-link") if all(kind in kinds for kinds in sent.values())]
        return {
            kind: {label: {at: sent[at][kind][label] / at for at in line} for label, line in self.lines.items()}
            for kind in kinds
        }

    @cached_property
    def winners(self) -> dict[int, list[FastestRange]]:
        """The fastest methods by bandwidth on each number of workers, without one site alone."""
        return {workers: list_winners(sized, with_one_site=False) for workers, sized in self.sizes.items()}

    @cached_property
    def one_site(self) -> dict[int, FastestRange]:
        """The range in which one site alone beats all methods, for each number of workers that has one."""
        firsts = {workers: fastest for workers, sized in self.sizes.items() for fastest in list_winners(sized)[:1]}
        return {workers: fastest for workers, fastest in firsts.items() if fastest.is_one_site}

    def describe_mesh(self, workers: int) -> str:
        """Return the mesh of that many workers, or an empty string if the methods have their own."""
        own = self.sizes[workers]
        first, *others = {get_mesh_shape(run) for run in own.shown_runs}
        if others or own.has_scripts:
            return ""
        sizes = {f"mesh.{axis}": size for axis, size in asdict(first).items() if size > 1}
        return " × ".join(format_setting(key, size) for key, size in sizes.items())


def list_scaling_series(comparison: Comparison) -> list[ScalingSeries]:
    """Return the comparison's series; none unless its methods were run on several sizes of the mesh."""
    return [ScalingSeries(title, sizes) for title, sizes in comparison.by_workers.items()]
