"""The one value behind a report: its runs, target, timing assumptions and what is fastest at each bandwidth.

The text, page, figures, tables, exports and Python results render a :class:`Comparison`. None of them chooses another
target or other times.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import InitVar, dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.assumptions import describe_unshown_retimings, select_retimings
from simdist._src.reports.compare.budgets import merge_budgets, read_study_target
from simdist._src.reports.compare.comparison_data import ComparisonData
from simdist._src.reports.compare.fastest_ranges import FastestRange
from simdist._src.reports.compare.interpolation import TimeCurve
from simdist._src.reports.compare.link_map import LinkMap
from simdist._src.reports.compare.link_use import LinkUse
from simdist._src.reports.compare.loss_metrics import (
    STUDY_TARGET_RULE,
    USER_TARGET_RULE,
    LossKind,
    Target,
    choose_target,
    lacks_loss,
)
from simdist._src.reports.compare.margins import Margin
from simdist._src.reports.compare.mesh_series import MethodsByWorkers, find_mesh_series
from simdist._src.reports.compare.methods import Method, find_lower_target, group_methods, share_target
from simdist._src.reports.compare.metric_targets import parse_target
from simdist._src.reports.compare.one_site import (
    OneSiteReference,
    OneSiteTimes,
    explain_missing_reference,
    find_reference,
    measure_one_site,
)
from simdist._src.reports.compare.race import Race
from simdist._src.reports.compare.rungs import Rung, split_rungs
from simdist._src.reports.compare.timings import (
    Timings,
    collect_timings,
    merge_repeated_runs,
)
from simdist._src.reports.compare.training_data import check_unchanged_data, describe_different_data
from simdist._src.reports.compare.uncertainty import Readings, read_target_costs
from simdist._src.reports.compare.verdict import Uncertainty, Verdict
from simdist._src.reports.compare.warnings import (
    explain_one_replica,
    list_caveats,
    list_target_caveats,
    list_warnings,
)
from simdist._src.runs.storage.imported_losses import describe_origin
from simdist._src.runs.storage.labels import rate_label
from simdist._src.runs.storage.launched_scripts import describe_memory_shortage
from simdist._src.runs.storage.run_reader import Run, StepColumns, find_runs, find_unfinished, label_found_runs
from simdist._src.runs.storage.schemas import Column
from simdist._src.runs.storage.stored_mesh import get_mesh_shape
from simdist._src.runs.storage.tuning_file import TuningRecord, read_tunings

if TYPE_CHECKING:
    from simdist._src.reports.compare.real_size import RealSizeComparison

#: The most methods that a figure draws as lines or bars. Verdicts and tables have no limit.
MAX_SHOWN_METHODS = 10
#: Stands for the bandwidth in a race of runs that have none in common.
OWN_RATE = 1.0
_MIXED_PROBLEMS_RULE = "the methods ran on different models or hardware; --target LOSS compares them as they are"


class StepLimit(Protocol):
    """The parts of a :class:`simdist._src.runs.replay.bottleneck.Bottleneck` that a report shows."""

    @property
    def limit(self) -> str: ...

    @property
    def label(self) -> str: ...

    def describe(self, where: str = "") -> str: ...

    def to_dict(self) -> dict[str, Any]: ...


class Alternative(NamedTuple):
    """The same methods and target under another timing assumption.

    Attributes:
        name: the assumption as part of a sentence, such as ``with overlap``.
        changes: the overrides that give it; empty if they differ between runs.
        comparison: the result; None if the runs cannot be timed under it.
        obstacle: why they cannot.
    """

    name: str
    changes: Mapping[str, object]
    comparison: Comparison | None
    obstacle: str = ""


@dataclass(frozen=True, eq=False)
class Comparison:
    """A set of runs grouped into methods, with the derived metrics that reports and figures show.

    Attributes:
        runs: all runs.
        methods: the runs grouped by method.
        shown: the methods that compete. These are all, except in an alternative and in the part that a figure draws.
        timings: simulated times by bandwidth, for the best hyperparameters of each shown method.
        target: the loss at which times and bytes are compared.
        unfinished: run folders without results yet.
        tunings: tuning results found alongside the runs.
        baseline: the first method; None if the settings of a single method are compared.
        notes: caveats from simulations that were made for the comparison.
        alone: the times of the methods on one site.
        one_site_obstacles: why other methods could not be planned on one site; None if no such plan is needed.
        baseline_target: the default target, if too few methods reach it and ``target`` is a loss that they share.
        alignment: sentences on the runs that were retimed to match the others; empty if none were.
        alternatives: the other assumptions under which the conclusion was tested.
        bottlenecks: method -> name of the first and the last of ``data.timed_networks`` -> what limits a step there.
        link_use: the overlap and the connections that the runs achieve, by folder, where their recordings were read.
        rung: the rung to which the runs belong, if they are one of several.
        rungs: the comparison of every rung, if this is the largest one and stands for all of them in a report.
        by_workers: series -> ascending number of workers -> the comparison of the methods on that many, if they were
            run on several sizes of the mesh. The comparisons of a series share their target and their labels.
        link_map: the times at any bandwidth and latency, if they were simulated.
        link_obstacle: why they could not be.
        source: the runs' folders in a suggested command. Pages, which get shared, keep the placeholder.
        time_limit: the seconds within which losses are compared by bandwidth, if the user has set them.
        at_size: the plans of the sweep's ``at_size``; see
            :func:`simdist._src.reports.compare.second_size.find_second_size`.
        data: the results that do not depend on the chosen target; derived from the fields, unless given as ``shared``.
    """

    runs: Sequence[Run]
    methods: Sequence[Method]
    shown: Sequence[Method]
    timings: Timings
    target: Target
    unfinished: Sequence[Path] = ()
    tunings: Sequence[TuningRecord] = ()
    baseline: Method | None = None
    notes: Sequence[str] = ()
    alone: Mapping[str, OneSiteTimes] = field(default_factory=dict)
    one_site_obstacles: Mapping[str, str] | None = None
    baseline_target: Target | None = None
    alignment: str = ""
    alternatives: Sequence[Alternative] = ()
    bottlenecks: Mapping[str, Mapping[str, StepLimit]] = field(default_factory=dict)
    link_use: Mapping[Path, LinkUse] = field(default_factory=dict)
    rung: Rung | None = None
    rungs: Mapping[Rung, Comparison] = field(default_factory=dict)
    by_workers: Mapping[str, Mapping[int, Comparison]] = field(default_factory=dict)
    link_map: LinkMap | None = None
    link_obstacle: str = ""
    source: str = "RUNS"
    shared: InitVar[ComparisonData | None] = None
    time_limit: float | None = None
    at_size: RealSizeComparison | None = None
    data: ComparisonData = field(init=False, repr=False)

    def __post_init__(self, shared: ComparisonData | None) -> None:
        # dataclasses.replace does not pass `data` on, so a copy with other fields never has stale results.
        inputs = (self.runs, self.shown, self.timings, self.tunings, self.link_use)
        object.__setattr__(self, "data", shared or ComparisonData(*inputs, self.target.curve, [self.target.loss]))

    def vary_target(self, losses: Sequence[float]) -> Iterator[Comparison]:
        """Yield the comparison at each of ``losses``, which are values of the target's curve.

        This equals replacing the target, but times and ranks the methods at all losses in one pass. Only the
        comparison's own target has alternatives.
        """
        shared = replace(self.data, losses=losses)
        for loss in losses:
            target = replace(self.target, loss=loss, rule=USER_TARGET_RULE)
            other = replace(self, target=target, baseline_target=None, alternatives=(), shared=shared)
            yield self if loss == self.target.loss else other

    def notices(self, beside: Path | None = None) -> list[str]:
        """Return warnings about runs that are not comparable with the others.

        Args:
            beside: if given, the paths of unfinished runs are printed relative to this folder.
        """
        names = [str(path if beside is None else os.path.relpath(path, beside)) for path in self.unfinished]
        return list_warnings(self.runs, names)

    @cached_property
    def cautions(self) -> list[str]:
        """Caveats on the differences between methods, such as too few seeds."""
        caveats = list_caveats(self.methods, self.shown, self.target, self.tunings)
        return [*caveats, *self.notes, *describe_unshown_retimings(self.shown_runs), *self._list_one_site_caveats()]

    @cached_property
    def target_cautions(self) -> list[str]:
        """Those :attr:`cautions` that depend on the target's value."""
        return [*list_target_caveats(self.shown, self.target), *self._list_one_site_caveats()]

    def _list_one_site_caveats(self) -> list[str]:
        if self.one_site_obstacles is None:
            return []
        obstacles = {label: why for label, why in self.one_site_obstacles.items() if label in self.reaching}
        return explain_missing_reference(obstacles, self.one_site is not None)

    @property
    def condition_notes(self) -> list[str]:
        """The sentences that precede any verdict: what the mesh rules out, and the unequal or aligned conditions."""
        differences = [difference.describe() for difference in self.data.differences]
        return [*explain_one_replica(self.first_runs), *differences, *filter(None, [self.alignment])]

    @property
    def fixed_upload(self) -> bool:
        """Whether uploads have rates of their own, so that the bandwidths are download rates."""
        networks = (run.conditions["network"] for run in self.shown_runs)
        return any(network.get("upload") or any(network.get("uploads") or ()) for network in networks)

    @cached_property
    def uncertainty(self) -> Uncertainty:
        """The uncertainty between the logarithms of the choices' times to the target."""
        own = self.data.uncertainty.reduce(lambda by_loss: by_loss[..., self.data.losses.index(self.target.loss)])
        return own.add_borrowers({self.one_site.label: self.one_site.method}) if self.one_site else own

    @cached_property
    def race(self) -> Race:
        """The times of one site alone and the methods to the target or, for runs without losses, those of a step.

        A script that would run out of memory does not compete with those that fit.
        """
        rates = self.timings.common or (OWN_RATE,)
        if self.lacks_losses:
            steps = [self.data.step_seconds[name] for name, _ in self.data.timed_networks]
            curves = {
                label: dict(zip(rates, (by_label[label] for by_label in steps), strict=True))
                for label in self.first_runs
            }
            race = Race(rates, curves)
        elif self.target.exists:
            rated = [method.label for method in self.shown if not method.lacks_loss(self.target.kind)]
            least = {label: dict(zip(rates, np.exp(self.least_log_times[label]), strict=True)) for label in rated}
            reaching = {label: self.time_curves[label] or least[label] for label in self.reaching}
            bounds = {
                label: curve for label, curve in least.items() if label not in reaching and curve[rates[0]] < math.inf
            }
            race = Race(rates, {**self.one_site_curve, **reaching}, self.uncertainty, bounds, [*self.one_site_curve])
        else:
            return Race(rates, {})
        fitting = {label for label, run in self.first_runs.items() if not describe_memory_shortage(run.summary)}
        return race.select({*fitting, *race.one_site}) if fitting & race.curves.keys() else race

    @cached_property
    def race_across_sites(self) -> Race:
        """Like :attr:`race`, without one site alone."""
        return self.race.select(self.first_runs) if self.one_site else self.race

    @property
    def ranges(self) -> list[FastestRange]:
        """What wins or ties in each range of bandwidth; empty unless two choices reach the target at several."""
        return self._select_ranges(self.race)

    @property
    def ranges_across_sites(self) -> list[FastestRange]:
        """Like :attr:`ranges`, without one site alone."""
        return self._select_ranges(self.race_across_sites)

    def _select_ranges(self, race: Race) -> list[FastestRange]:
        is_race = min(len(race.rates), len(race.curves)) > 1 and self.target.exists and self.has_simulated_time
        return race.ranges if is_race else []

    def decide_on(self, network: str, with_one_site: bool = True) -> Verdict | None:
        """Return the verdict on one of ``data.timed_networks``, or None if no choice reaches the target."""
        race = self.race if with_one_site else self.race_across_sites
        return race.decide_at(race.rates[[name for name, _ in self.data.timed_networks].index(network)])

    def measure_margin(self, fastest: FastestRange) -> Margin | None:
        """Return the margin by which one of :attr:`ranges` is won; see :meth:`Race.measure_margin`."""
        if not self.ranges:
            return None
        key = (fastest.labels, fastest.low, fastest.high)
        if key not in self._margins:
            self._margins[key] = self.race.measure_margin(*key, not self.fixed_upload)
        return self._margins[key]

    @cached_property
    def _margins(self) -> dict[tuple[tuple[str, ...], float, float], Margin | None]:
        """The margins measured so far. The terminal, the page and the tables ask for the same ones."""
        return {}

    @property
    def one_site_curve(self) -> dict[str, TimeCurve]:
        """The label of :attr:`one_site` -> its time at each bandwidth; empty without one."""
        alone = self.one_site
        return {alone.label: dict.fromkeys(self.timings.common, alone.seconds)} if alone else {}

    @cached_property
    def one_site(self) -> OneSiteReference | None:
        """The fastest way to the target loss without the slow links, if one is known."""
        return find_reference(self.shown, self.alone, self.target, self.time_curves)

    @property
    def shown_runs(self) -> list[Run]:
        """The runs of each method with its best hyperparameters."""
        return [run for method in self.shown for run in method.runs]

    @property
    def budgeted(self) -> list[Method]:
        """The methods with token budgets that every seed finished."""
        return [method for method in self.shown if all(run.budgets and run.finished for run in method.runs)]

    @property
    def budgeted_alone(self) -> dict[str, tuple[Method, dict[Run, StepColumns]]]:
        """The label of :attr:`one_site` -> its method and its runs' columns on one site; empty without budgets."""
        alone = self.one_site
        for method in self.budgeted:
            if alone is not None and method.label == alone.method:
                times = {"simulated_seconds": self.alone[method.label].seconds}
                return {alone.label: (method, {run: {**run.steps, **times} for run in method.runs})}
        return {}

    @property
    def first_runs(self) -> dict[str, Run]:
        """The first run of each method, for data that is seed-independent or cannot be averaged."""
        return {method.label: method.runs[0] for method in self.shown}

    @property
    def seeds(self) -> int:
        """The largest number of seeds that any method was run with."""
        return max(len(method.runs) for method in self.shown)

    @property
    def has_simulated_time(self) -> bool:
        """Whether the simulated time of every run is positive."""
        return all(run.steps["simulated_seconds"][-1] > 0 for run in self.shown_runs)

    @property
    def has_scripts(self) -> bool:
        """Whether any run is a launched script's."""
        return any(run.launched for run in self.shown_runs)

    @property
    def origin(self) -> str:
        """The phrase that marks every table and figure if losses were imported; otherwise empty."""
        return describe_origin(self.runs)

    @property
    def lacks_losses(self) -> bool:
        """Whether all runs are launched scripts that reported no loss, so that only bytes and time compare."""
        return all(lacks_loss(run, self.target.kind) for run in self.shown_runs)

    @property
    def final_kind(self) -> LossKind:
        """The loss (validation or training) that is compared at the end of training."""
        return self.shown[0].settings[0].kind

    @cached_property
    def low_target(self) -> Target | None:
        """A harder target loss: the lowest that two methods reach with every seed.

        None if the user set the main target loss, or if this one would not be lower.
        """
        return None if self.target.by_hand or not self.target.exists else find_lower_target(self.shown, self.target)

    @property
    def target_description(self) -> str:
        """A sentence that states the target losses and how they were chosen."""
        if not self.target.exists:
            return f"No target: {self.target.rule}."
        text = f"Target: {self.target.goal}, {self.target.rule}."
        if self.low_target is not None:
            text += f" Second target: {self.low_target.text}, {self.low_target.rule}."
        return text if self.target.by_hand else f"{text} Set another with --target LOSS."

    @cached_property
    def log_times(self) -> dict[str, dict[int, Column]]:
        """Method -> seed -> log simulated seconds to reach the target loss, with one value per figure panel."""
        panels = {rate_label(rate): self.timings.common.index(rate) for rate in self.timings.panel_bandwidths()}
        return _select(self.network_log_times, [*panels.values()] or [0])

    @cached_property
    def network_log_times(self) -> dict[str, dict[int, Column]]:
        """Method -> seed -> log simulated seconds to the target loss on each of ``data.timed_networks``."""
        return _select(self.data.log_times, self.data.losses.index(self.target.loss))

    @cached_property
    def mean_log_times(self) -> dict[str, Column]:
        """The means of :attr:`network_log_times` over seeds; infinite if a seed misses the target."""
        row = self.data.losses.index(self.target.loss)
        return {label: reading.mean[row] for label, reading in self.data.readings.items()}

    @cached_property
    def least_log_times(self) -> dict[str, Column]:
        """Like :attr:`mean_log_times`, but a seed that misses the target counts with its whole run."""
        row = self.data.losses.index(self.target.loss)
        return {label: reading.least[row] for label, reading in self.data.readings.items()}

    @cached_property
    def one_site_log_times(self) -> list[float]:
        """Each seed's log seconds to the target as :attr:`one_site`; empty without one."""
        if (alone := self.one_site) is None:
            return []
        [method] = [method for method in self.shown if method.label == alone.method]
        logs = measure_one_site(method, self.alone[alone.method], np.array([self.target.loss]), self.target.curve)
        return [float(log_times[0]) for log_times in logs.values()]

    @cached_property
    def reaching(self) -> list[str]:
        """The methods that reach the target with every seed."""
        return [label for label, logs in self.mean_log_times.items() if np.isfinite(logs).all()]

    @cached_property
    def upper_bounds(self) -> list[str]:
        """Those of :attr:`reaching`, and one site alone, whose costs to the target are only upper bounds."""
        labels = [
            method.label for method in self.shown if method.label in self.reaching and method.starts_below(self.target)
        ]
        alone = self.one_site
        return [*labels, alone.label] if alone and (alone.method in labels or alone.rivals) else labels

    @cached_property
    def time_curves(self) -> dict[str, TimeCurve]:
        """The mean time to the target by bandwidth, for each method in :attr:`reaching`."""
        logs = {method: self.mean_log_times[method.label] for method in self.shown if method.label in self.reaching}
        return {method.label: self.timings.build_time_curve(method, self.target, logs[method]) for method in logs}

    def read_bytes(self, column: Callable[[Run], Column]) -> dict[str, Readings]:
        """Return the logarithms of each method's cumulative bytes ``column`` at the target."""
        return {method.label: read_target_costs(method, self.target, column) for method in self.shown}


def _select(times: Mapping[str, Mapping[int, Column]], index: int | list[int]) -> dict[str, dict[int, Column]]:
    return {label: {seed: logs[index] for seed, logs in by_seed.items()} for label, by_seed in times.items()}


def compare(
    paths: Sequence[Path],
    target: float | str | None = None,
    by: Sequence[str] | None = None,
) -> Comparison:
    """Read the runs at or below ``paths``, group them into methods and choose the target loss.

    Only stored times are used. :func:`simdist._src.extras.studies.comparison.build_comparison` simulates the missing
    ones, and adds one site alone.

    Args:
        target: overrides the automatically chosen target loss, with a loss or a metric such as ``accuracy=0.9``.
        by: dotted scenario keys on which runs must agree to count as one method; by default all except the seed, tuned
            hyperparameters and execution settings such as the engine.

    Raises:
        InputError: if a path has no readable run with a recorded step, no run has a key in ``by``, or runs of
            the same workload were trained on different data.
    """

    def compare_race(runs: Sequence[Run], folders: Sequence[Path]) -> Comparison:
        return add_folder_context(compare_runs(select_retimings(runs), target, by), folders)

    return compare_by_rung(paths, by, compare_race)


def compare_by_rung(
    paths: Sequence[Path],
    by: Sequence[str] | None,
    compare_race: Callable[[Sequence[Run], Sequence[Path]], Comparison],
) -> Comparison:
    """Compare the runs below ``paths`` per rung, unless ``by`` is given, and return the largest rung's comparison.

    Args:
        compare_race: compares runs with each other, given the folders below which they lie.
    """
    runs = find_runs(paths)
    rungs = {
        rung: replace(compare_race(label_found_runs(rung.runs), [rung.folder] if rung.folder else paths), rung=rung)
        for rung in (split_rungs(runs) if by is None else ())
    }
    races = [*rungs.values()] or [compare_race(runs, paths)]
    whole = replace(races[-1], rungs=rungs, unfinished=find_unfinished(paths)) if rungs else races[0]
    # With `by`, the settings of one method may be on several meshes.
    if any(len({get_mesh_shape(setting.runs[0]) for setting in method.settings}) > 1 for method in whole.methods):
        return whole
    found = find_mesh_series({race.rung: race.methods for race in races})
    by_workers = {title: _compare_sizes(sizes, races) for title, sizes in found.items()}
    return replace(whole, by_workers=by_workers) if by_workers else whole


def _compare_sizes(sizes: MethodsByWorkers, races: Sequence[Comparison]) -> dict[int, Comparison]:
    """Compare the methods on each number of workers at one target, with the times that they have in ``races``."""
    everywhere = [method for methods in sizes.values() for method in methods]
    target = races[-1].target
    if not target.by_hand:  # the highest final loss, so that no line has a gap
        target = choose_target([run for method in everywhere for run in method.runs])
    sources = {method.runs[0]: (race, method.label) for race in races for method in race.methods}
    probes = {run: probe for race in races for run, probe in race.timings.probes.items()}
    link_use = {path: use for race in races for path, use in race.link_use.items()}
    compared = {}
    for workers, methods in sizes.items():
        runs = [run for method in methods for run in method.runs]
        origins = {method.label: sources[method.runs[0]] for method in methods}
        alone = {label: race.alone[former] for label, (race, former) in origins.items() if former in race.alone}
        timings = replace(collect_timings(runs), probes=probes)
        tunings = origins[methods[0].label][0].tunings
        own = Comparison(runs, methods, methods, timings, target, tunings=tunings, alone=alone, link_use=link_use)
        compared[workers] = own
    return compared


def add_folder_context(comparison: Comparison, paths: Sequence[Path]) -> Comparison:
    """Add the unfinished runs and the tuning results below ``paths``."""
    return replace(comparison, unfinished=find_unfinished(paths), tunings=read_tunings(paths))


def compare_runs(runs: Sequence[Run], target: float | str | None = None, by: Sequence[str] | None = None) -> Comparison:
    """Build a comparison from runs that are already read, labeled and retimed; see :func:`compare`."""
    check_unchanged_data(runs)
    methods = group_methods(merge_repeated_runs(runs if "steps" in (by or ()) else merge_budgets(runs)), by)
    baseline: Method | None = methods[0]
    if len(methods) == 1 and len(methods[0].settings) > 1 and by is None:
        methods = methods[0].split_settings()  # with a single method, compare its settings
        baseline = None
    best = [run for method in methods for run in method.runs]
    if mixed := describe_different_data(best):
        if target is not None:
            raise InputError(f"--target: got {target} for runs on {mixed}; expected only runs on the same data")
        chosen = choose_target(best)
    elif isinstance(target, str):
        chosen = parse_target(target, best)
    elif target is None and (stored := read_study_target(best)) is not None:
        chosen = choose_target(best, stored)
        chosen = replace(chosen, rule=STUDY_TARGET_RULE) if chosen.exists else chosen
    else:
        chosen = choose_target(best, target, baseline.runs if baseline and len(methods) > 1 else ())
    shared = share_target(methods, chosen)
    default = None if shared is chosen else chosen
    timings = collect_timings(best)
    comparison = Comparison(runs, methods, methods, timings, shared, baseline=baseline, baseline_target=default)
    if shared.exists and not shared.by_hand and comparison.data.mixes_problems:
        withheld = Target(math.nan, shared.kind, _MIXED_PROBLEMS_RULE)
        return replace(comparison, target=withheld, baseline_target=None)
    return comparison
