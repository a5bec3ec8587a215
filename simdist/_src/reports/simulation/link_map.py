"""The simulations from which a report's page interpolates the times on its reader's link."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import count, islice

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.machine.progress_bars import track
from simdist._src.clock.network.route_latency import count_latencies
from simdist._src.clock.timing.overlap.bucket_choice import BUCKETS_KEY
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.link_map import DRAWN_LATENCIES, LATENCIES, RATES, LinkMap, MethodTimes
from simdist._src.reports.compare.link_surface import ACCURACY, Patch, Span
from simdist._src.reports.compare.loss_metrics import UNSENT_SECONDS, read_paid_seconds, value_at_targets
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.target_stops import choose_target_stops
from simdist._src.reports.simulation.link_fit import MAX_SIMULATIONS, fit_links
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.scenario.link_rates import depends_on_bandwidth
from simdist._src.runs.storage.labels import quote_label
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column

#: A map of runs with one bandwidth reaches this factor to either side.
_DRAWN_FACTOR = 30
#: The most operations over all methods and links, as :meth:`RunSimulator.count_work` counts them: about 15 s.
MAX_WORK = 1_600_000
#: The simulations that a convex time may need.
MIN_SIMULATIONS = 40
#: The most kinds of steps that are fitted separately.
_MAX_KINDS = 4


def map_links(comparison: Comparison) -> LinkMap:
    """Return the times of the methods on any link. Raise InputError if one does not allow that."""
    return _LinkMapper(comparison).build()


def _widen(span: Sequence[float], *values: float) -> Span:
    return min(*span, *values), max(*span, *values)


def _mask_steps(steps: StepColumns, mask: Column) -> StepColumns:
    """Return a run's columns as if the steps outside a mask took no time."""
    masked = {name: mask * steps[name] for name in ("compute_seconds", UNSENT_SECONDS) if name in steps}
    return {**steps, **masked, "simulated_seconds": np.cumsum(mask * np.diff(steps["simulated_seconds"], prepend=0.0))}


class _LinkMapper:
    """Simulates the methods of a comparison on other links. Raises InputError if one does not allow that."""

    def __init__(self, comparison: Comparison) -> None:
        self._comparison = comparison
        self._simulator = simulator = RunSimulator(shortcuts=True)
        self._route_links = {run: self._check(run, method.label) for method in comparison.shown for run in method.runs}
        spread = {run: links for run, links in self._route_links.items() if links}
        own = {links * simulator.read_settings(run).network.latency for run, links in spread.items()}
        if len(own) != 1 or not comparison.timings.common:
            raise InputError("the methods share no link")
        self._splits = {method: self._split_steps(method) for method in comparison.shown}
        fits = {method: len(masks) * len(variants) for method, (masks, variants) in self._splits.items()}
        work = sum(times * simulator.count_work(method.runs) for method, times in fits.items())
        #: The work beyond every fit's least. Most times are regular, which leaves it to those that are not.
        self._spare_work = MAX_WORK - MIN_SIMULATIONS * work
        if self._spare_work < 0:
            raise InputError("these runs are too large to simulate on many links")
        [self._latency] = own
        self._rates = _widen(RATES, *comparison.timings.common)
        self._latencies = _widen(LATENCIES, self._latency)
        self._losses = np.array(choose_target_stops(comparison))

    def _check(self, run: Run, label: str) -> float:
        """Return how often the run's longest route adds ``network.latency``."""
        try:
            self._simulator.load_recording(run)
        except InputError as error:
            raise InputError(f"{quote_label(label)} cannot be retimed: {error}") from error
        settings = self._simulator.read_settings(run)
        network = settings.network
        if network.network(settings.workers).varies:
            raise InputError("the link rates vary over time")
        links = count_latencies(network, settings.workers)
        if run.bottleneck_bytes_per_step == 0:  # a run on one site takes the same time on every link
            return links
        if not (links and depends_on_bandwidth(network, settings.workers, RATES)):
            raise InputError("the links have rates or latencies of their own")
        return links

    def build(self) -> LinkMap:
        comparison = self._comparison
        rated = [method for method in comparison.shown if not method.lacks_loss(comparison.target.kind)]
        methods = {method.label: self._map_method(method) for method in track(rated, "Simulating other links")}
        rates = comparison.timings.common
        around = max(rates[0] / _DRAWN_FACTOR, self._rates[0]), min(rates[0] * _DRAWN_FACTOR, self._rates[1])
        links, *others = {*self._route_links.values()} - {0}
        notes = [
            f"Times are interpolated to within {ACCURACY:.0%}.",
            "A narrow dip can escape that check; simdist report --link simulates one link exactly.",
        ]
        if any(run.connections for run in comparison.shown_runs):
            notes.append("All methods get equally many TCP windows.")
        return LinkMap(
            methods,
            self._rates,
            self._latencies,
            _widen(rates) if len(rates) > 1 else around,
            _widen(DRAWN_LATENCIES, *filter(None, [self._latency])),
            self._latency,
            None if others else links,
            " ".join(notes),
        )

    def _map_method(self, method: Method) -> MethodTimes:
        stored = {run: run.steps for run in method.runs}
        losses = self._losses[np.isfinite(self._time_targets(stored, self._losses)).all(axis=1)]
        masks, variants = self._splits[method]
        parts = [
            [patch for changes in variants for patch in self._fit(method, losses, mask, changes)] for mask in masks
        ]
        indices = count(2)
        targets = {float(loss): [*islice(indices, len(method.runs))] for loss in losses}
        curves = [[*islice(indices, len(times))] for times in self._time_curves(method, stored)]
        return MethodTimes(parts, targets, curves[0], curves[-1])

    def _split_steps(self, method: Method) -> tuple[list[dict[Run, Column]], list[dict[str, int]]]:
        """Return masks of a method's steps, and overrides such that each mask's time is the least under any of them.

        That holds for ``overlap.buckets: auto``, whose own time is too far from convex for a few planes.
        """
        found = {run: self._simulator.classify_steps(run) for run in method.runs}
        kinds = [*dict.fromkeys(kind for kinds in found.values() for kind in kinds or () if kind)]
        if None in found.values() or not 0 < len(kinds) <= _MAX_KINDS:
            return [{}], [{}]
        places = {kind: place for place, kind in enumerate(kinds)}
        indices = {
            run: np.array([places[kind] if kind else 0 for kind in run_kinds or ()]) for run, run_kinds in found.items()
        }
        masks = [{run: run_indices == place for run, run_indices in indices.items()} for place in places.values()]
        counts = sorted({buckets for kind in kinds for buckets in kind.counts})
        return masks if kinds[1:] else [{}], [{BUCKETS_KEY: buckets} for buckets in counts]

    def _fit(
        self, method: Method, losses: Column, masks: Mapping[Run, Column], changes: Mapping[str, int]
    ) -> list[Patch]:
        simulate = cache(partial(self._simulate, method, losses, masks, changes))
        settings = self._simulator.read_settings(method.runs[0])
        work = self._simulator.count_work(method.runs)
        limit = min(MAX_SIMULATIONS, MIN_SIMULATIONS + max(0, self._spare_work) // work)
        patches = fit_links(simulate, settings.network, settings.workers, self._rates, self._latencies, limit)
        self._spare_work -= work * max(0, simulate.cache_info().misses - MIN_SIMULATIONS)
        return patches

    def _simulate(
        self,
        method: Method,
        losses: Column,
        masks: Mapping[Run, Column],
        changes: Mapping[str, int],
        rate: float,
        latency: float,
    ) -> Column:
        """Return the times that :class:`MethodTimes` describes on one link, counting only the steps of ``masks``."""
        tables = {}
        for run in method.runs:
            link = {"network.bandwidth": rate, "network.latency": latency / (self._route_links[run] or 1)}
            steps = self._simulator.simulate(run, {**changes, **link})
            tables[run] = _mask_steps(steps, masks[run]) if masks else steps
        step = np.mean([steps["simulated_seconds"][-1] / len(steps["step"]) for steps in tables.values()])
        compute = np.mean([steps["compute_seconds"].mean() for steps in tables.values()])
        targets = self._time_targets(tables, losses).ravel()
        return np.concatenate([[step, compute], targets, *self._time_curves(method, tables)])

    def _time_targets(self, tables: Mapping[Run, StepColumns], losses: Column) -> Column:
        """Return the seconds to each loss: [losses, seeds]."""
        kind = self._comparison.target.curve
        seconds = [value_at_targets(steps, read_paid_seconds(steps, kind), losses, kind) for steps in tables.values()]
        return np.column_stack(seconds)

    def _time_curves(self, method: Method, tables: Mapping[Run, StepColumns]) -> list[Column]:
        from simdist._src.reports.page.explorer_data import sample_times  # imports matplotlib

        return sample_times(method, tables, self._comparison.target.kind)
