"""Ranking of training methods by their estimated time per token on one cluster."""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from operator import attrgetter
from typing import Any, NamedTuple

from simdist.errors import InputError
from simdist.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist.machine.parallel_calls import ForkedBatches
from simdist.network.flow_solver import load_kernel_ahead
from simdist.network.link_settings import CONNECTIONS_KEY
from simdist.planner.candidates import (
    BASELINE,
    BF16_LABEL,
    Candidate,
    build_own_candidate,
    list_bf16_baselines,
    list_candidates,
    select_precision,
)
from simdist.planner.candidates import OWN_METHOD as OWN_METHOD
from simdist.planner.core import RunEstimate, SimulatorCache, estimate_step_seconds, plan
from simdist.planner.equal_rows import EqualPlanner
from simdist.planner.headline import ONE_SITE as ONE_SITE
from simdist.planner.layout_search import SEARCH_CACHE_SIZE, LayoutSearch
from simdist.planner.lazy_fields import Deferred, LazyField, replace_lazily
from simdist.planner.memory_fit import MemoryFit
from simdist.planner.model_scenarios import vary_scenario
from simdist.planner.published_losses import PublishedLoss, find_published_loss
from simdist.planner.retiming import find_slow_link, retime_step, scale_slow_links
from simdist.planner.reversals import (
    Reversal,
    find_longer_interval,
    find_overtaker,
    find_tf32_reversal,
    measure_local_step,
)
from simdist.planner.site_selection import (
    Planner,
    SitePlan,
    SubsetPlan,
    UnhelpfulSites,
    has_unequal_sites,
    plan_best_site,
    plan_best_subset,
    plan_method_alone,
)
from simdist.planner.step_range import could_tie
from simdist.reports.compare.conditions import Difference
from simdist.reports.compare.real_size import RealSizeComparison
from simdist.runs.replay.bandwidth_curve import BandwidthCurve
from simdist.runs.replay.bottleneck import Bottleneck
from simdist.scenario import Scenario
from simdist.scenario.overrides import override
from simdist.timing.shared_results import SharedResults

DEFAULT_UTILIZATION = 0.8
#: Multiples of the cluster's bandwidth at which the utilization is estimated.
CURVE_FACTORS = tuple(10.0 ** (half / 2) for half in range(-4, 5))
#: The approximate ratio of a ranking's total replays to the replays of its plans alone.
_REPLAYS_PER_PLAN = 10
#: The analysis of this many rows starts on another core while the remaining ones are planned.
_FIRST_BATCH = 4


class TargetSetting(NamedTuple):
    """The least aggressive value of a method's rank or interval that reaches the target utilization.

    Attributes:
        planned: the value that the method's estimate uses.
        value: None if no value reaches the target.
        utilization: the utilization with ``value``, or else the highest that any value gives.
    """

    key: str
    planned: float
    value: float | None
    utilization: float


class _Analysis(NamedTuple):
    target: TargetSetting | None
    curve: Mapping[float, float] | None
    bottleneck: Bottleneck


@dataclass(frozen=True)
class RankedMethod:
    """The estimates for one method.

    Attributes:
        curve: compute utilization by the rate of the slow links in bit/s.
        break_even_token_factor: how many times the tokens of AdamW on one site, at the same global batch, the method
            processes in the same time. It beats one site if it needs fewer to reach the same loss. None if no such run
            fits in memory.
        fit: the result of the search for a layout. ``plan`` uses that layout, if one fits.
        alone: the same method on one site at the same global batch, if it fits in memory there.
    """

    candidate: Candidate
    plan: RunEstimate
    target: LazyField[TargetSetting | None] = LazyField()
    curve: LazyField[Mapping[float, float]] = LazyField()
    bottleneck: LazyField[Bottleneck] = LazyField()
    break_even_token_factor: float | None = None
    fit: MemoryFit | None = None
    alone: SitePlan | None = None

    @property
    def layout(self) -> dict[str, Any]:
        """The overrides of the chosen layout; empty if that is the scenario's own, or none fits in memory."""
        return {key: value for key, value in self._fitted.items() if key != CONNECTIONS_KEY}

    @property
    def settings(self) -> dict[str, Any]:
        """The overrides of the method, its layout and its connections."""
        return {**self.candidate.settings, **self._fitted}

    @property
    def _fitted(self) -> dict[str, Any]:
        return self.fit.settings if self.fit and self.fit.plan else {}

    @property
    def published(self) -> PublishedLoss | None:
        """The nearest published comparison with data-parallel AdamW, if any is known. It is not a prediction."""
        scenario = self.plan.scenario
        if scenario.compression.replicas or scenario.compression.shards:  # no entry uses a gradient compressor
            return None
        setup = self.plan.parameters, scenario.mesh.replicas, getattr(scenario.schedule, "every", 1)
        return find_published_loss(scenario.optimizer.name, scenario.schedule.name, *setup)

    def to_dict(self, tokens: float | None = None) -> dict[str, Any]:
        """Return the method's row of the ranking as plain data."""
        memory = self.plan.memory
        published = self.published
        return {
            "method": self.candidate.label,
            "settings": self.settings,
            "memory_fit": self.fit and self.fit.to_dict(),
            "schedule": self.plan.scenario.schedule.name,
            "step_seconds": self.plan.step_seconds,
            "step_seconds_range": list(self.plan.step_range),
            "days": None if tokens is None else self.plan.count_days(tokens),
            "startup": self.plan.startup and self.plan.startup.to_dict(),
            **self.plan.bucket_summary,
            "workers": self.plan.scenario.workers,
            "global_batch": self.plan.global_batch,
            "break_even_token_factor": self.break_even_token_factor,
            "one_site": self.alone and self.alone.to_dict(tokens),
            "published": None if published is None else asdict(published),
            "compute_utilisation": self.plan.utilisation,
            "bottleneck_bytes_per_step": self.plan.bottleneck_bytes_per_step,
            "bottleneck": self.bottleneck.to_dict(),
            "memory_bytes": memory.reserved(),
            "memory_verdict": memory.verdict,
            "target": self.target and self.target._asdict(),
            "curve": [{"bandwidth": rate, "utilization": value} for rate, value in self.curve.items()],
        }


@dataclass(frozen=True)
class Ranking:
    """Methods in order of time per token, followed by those at a larger batch and those that exceed the memory.

    Attributes:
        scenario: the model and cluster.
        baseline: the estimate for AdamW with gradients averaged in every step.
        utilization: the target compute utilization.
        left_out: the reason why each remaining method cannot be planned, by label.
        best_site: the index of the site that the one-site row uses.
        unhelpful_sites: of unequal sites, those that the fastest method across sites does not need.
        _bf16_rows: the baselines in bf16, if ``methods`` send another precision; see :func:`add_bf16_label`.
        subset: the plan without ``unhelpful_sites``.
        differences: the conditions that planning could not make equal between the rows at the given batch.
        reversals: the changes of batch, intervals and matmul precision under which another method wins.
        real_size: the rows' times to the baseline's loss, if token multipliers were given.
    """

    scenario: Scenario
    methods: tuple[RankedMethod, ...]
    baseline: RunEstimate
    utilization: float
    left_out: Mapping[str, str]
    best_site: int | None = None
    unhelpful_sites: UnhelpfulSites | None = None
    _bf16_rows: tuple[RankedMethod, ...] = ()
    subset: SubsetPlan | None = None
    differences: tuple[Difference, ...] = ()
    reversals: tuple[Reversal, ...] = ()
    real_size: RealSizeComparison | None = None

    @property
    def rivals(self) -> list[RankedMethod]:
        """The rows that compete: those that fit in memory at the given batch."""
        rows = (one for one in self.methods if one.candidate.label != BF16_LABEL and not one.candidate.is_large_batch)
        return [one for one in rows if one.plan.memory.fits()]

    @property
    def one_site(self) -> RankedMethod | None:
        """The row of AdamW on one site alone; None if the cluster has only one site, or the row is left out."""
        return next((method for method in self.methods if method.candidate.label == ONE_SITE), None)

    @property
    def faster_alone(self) -> RankedMethod | None:
        """The method that beats every row if it runs on one site alone, unless AdamW on one site already does."""
        days = {row.alone.plan.count_days(1): row for row in self.methods if row.alone}
        first = self.methods[0]
        if not days or (first is self.one_site and first.plan.memory.fits()):
            return None
        return days[min(days)] if (False, min(days)) < _rank_plan(first.plan) else None

    @property
    def tied(self) -> tuple[RankedMethod, ...]:
        """The first method, and the others that fit and may be as fast within the ranges of their step times."""
        leader, *others = self.rivals or self.methods[:1]
        return leader, *(one for one in others if could_tie(leader.plan, one.plan))

    def to_dict(self, tokens: float | None = None) -> dict[str, Any]:
        """Return the ranking as plain data, with the days that ``tokens`` take."""
        return {
            "methods": [method.to_dict(tokens) for method in self.methods],
            "tied": [method.candidate.label for method in self.tied],
            "faster_on_one_site": self.faster_alone and self.faster_alone.candidate.label,
            "tokens": tokens,
            "target_utilization": self.utilization,
            "left_out": dict(self.left_out),
            "best_site": self.best_site,
            "unhelpful_sites": self.subset and self.subset.to_dict(tokens),
            "unequal_conditions": [difference.to_dict("--set") for difference in self.differences],
            "reversals": [reversal._asdict() for reversal in self.reversals],
            **({"real_size": self.real_size.to_dict()} if self.real_size else {}),
        }


@disable_full_gc(PLAN_THRESHOLD)
def rank_methods(
    scenario: Scenario,
    utilization: float = DEFAULT_UTILIZATION,
    on_plan: Callable[[str, RunEstimate], None] | None = None,
    traces_curves: bool = False,
    given: Collection[str] = (),
    on_order: Callable[[Ranking], None] | None = None,
) -> Ranking:
    """Estimate every applicable method on the model, mesh and network of ``scenario``, and on one of its sites.

    Args:
        utilization: the target fraction of a step spent in forward and backward passes.
        on_plan: called with the label and estimate of each row at the given batch, as soon as it is known.
        traces_curves: whether to compute every method's ``curve`` now, on another core, instead of when it is read.
        given: the dotted keys that the user has set, which the choice of precision and layouts respects.
        on_order: called as soon as the order at the given batch is known, without the other rows and the reversals.
            Reading a method's target, curve or bottleneck then waits.

    Raises:
        InputError: if the target is not between 0 and 1, or the baseline cannot be planned.
    """
    if not 0 < utilization < 1:
        raise InputError(f"--utilization: got {utilization!r}; expected a fraction between 0 and 1, such as 0.8")
    precision = select_precision(scenario, given)
    scenario = override(scenario, precision)
    base = vary_scenario(scenario, BASELINE)
    simulators = SimulatorCache(size=SEARCH_CACHE_SIZE)
    search = LayoutSearch(base, given, simulators)
    own = build_own_candidate(scenario)
    planner = EqualPlanner(search.plan_shared, simulators, scenario, [own.settings])
    rows: list[RankedMethod] = []
    analyses = ForkedBatches[_Analysis]()
    left_out: dict[str, str] = {}

    def add_row(candidate: Candidate, estimate: RunEstimate, fit: MemoryFit) -> RunEstimate:
        candidate = replace(candidate, settings={**candidate.settings, **precision})
        if on_plan is not None and not candidate.is_large_batch:
            on_plan(candidate.label, estimate)
        wait = analyses.add(partial(_analyze, candidate, estimate, utilization, simulators, traces_curves))
        target = Deferred(lambda: wait().target)
        curve = Deferred[Mapping[float, float]](lambda: wait().curve or _trace_utilization(estimate, SharedResults()))
        rows.append(RankedMethod(candidate, estimate, target, curve, Deferred(lambda: wait().bottleneck), fit=fit))
        return estimate

    def add_method(candidate: Candidate) -> None:
        try:
            varied = vary_scenario(scenario if candidate.label == OWN_METHOD else base, candidate.settings)
            if _describe_method(varied) not in map(_describe_method, scenarios.values()):
                add_row(candidate, *planner(varied))
                scenarios[candidate.label] = varied
        except InputError as error:
            left_out[candidate.label] = str(error)

    plain = plan(base, simulators)
    first, *others = list_candidates(base, plain.global_batch)
    for candidate in (one for one in others if "mesh.stages" in one.settings):  # the slowest search by far
        with suppress(InputError):  # its row reports the error
            search.start_shared(vary_scenario(base, candidate.settings))
    baseline = add_row(first, *planner(base))
    scenarios = {first.label: base}
    for candidate in (*(one for one in others if not one.is_large_batch), own):
        # While a row searches for its own layout, the others can be analyzed.
        if len(rows) == _FIRST_BATCH or (_needs_search(candidate) and not _needs_search(rows[-1].candidate)):
            load_kernel_ahead(_REPLAYS_PER_PLAN)
            analyses.start()
        add_method(candidate)
    winner = min(rows, key=lambda row: _rank_plan(row.plan))
    alone = None
    try:
        if plain.bottleneck_bytes_per_step or base.network.has_own_links:
            alone = plan_best_site(base, simulators, planner)
    except InputError as error:
        left_out[ONE_SITE] = str(error)
    if alone is not None:
        rows[:] = [*_add_one_site(rows, scenarios, simulators, planner)]
        add_row(Candidate(ONE_SITE, alone.settings, None, study=None, exact=True), alone.plan, alone.fit)
    subset = None
    if winner.plan.memory.fits() and has_unequal_sites(base):
        subset = plan_best_subset(scenarios[winner.candidate.label], winner.plan, alone, planner)
    ranking = Ranking(
        scenario,
        _sort_methods([_add_break_even(row, alone) for row in rows]),
        baseline,
        utilization,
        left_out,
        best_site=alone.site if alone else None,
        unhelpful_sites=subset.unhelpful if subset else None,
        subset=subset,
    )
    plans = {row.candidate.label: row.plan for row in ranking.rivals}
    ranking = replace(ranking, differences=tuple(planner.find_differences(plans, baseline)))
    if on_order is not None:
        on_order(ranking)

    for candidate in (one for one in others if one.is_large_batch):
        add_method(candidate)
    listed = len(rows)
    if base.codecs["grads"] != "bf16":
        for candidate in list_bf16_baselines([first, *others]):
            with suppress(InputError):  # another setting fixes the precision
                add_row(candidate, *planner(vary_scenario(base, candidate.settings)))
    analyses.start()
    winners = [row.candidate.label for row in ranking.tied]
    reversals = [find_longer_interval(plans, winners) if plans else None, find_tf32_reversal(plans)]
    large_alone = None
    if large := next((row for row in rows[:listed] if row.candidate.is_large_batch), None):
        with suppress(InputError):  # the given batch has the same obstacle, which is reported
            large_alone = alone and plan_best_site(scenarios[large.candidate.label], simulators, planner)
            reversals.insert(0, _find_larger_batch(ranking, large, large_alone, scenarios, planner))
    rows = [_add_break_even(row, large_alone if row.candidate.is_large_batch else alone) for row in rows]
    analyses.finish()
    methods = _sort_methods(rows[:listed])
    return replace(ranking, methods=methods, _bf16_rows=tuple(rows[listed:]), reversals=tuple(filter(None, reversals)))


def _needs_search(candidate: Candidate) -> bool:
    return candidate.key is None and not candidate.is_other_rank


def _add_one_site(
    rows: Sequence[RankedMethod], scenarios: Mapping[str, Scenario], simulators: SimulatorCache, planner: Planner
) -> Iterator[RankedMethod]:
    """Yield the rows with their methods on one site, where reports offer them too. The pipeline's method is AdamW."""
    for row in rows:
        site = None
        if "mesh.stages" not in row.candidate.settings:
            with suppress(InputError):  # the method needs several replicas
                site = plan_method_alone(scenarios[row.candidate.label], simulators, planner)
        yield replace_lazily(row, alone=site) if site and site.fit.plan else row


def _add_break_even(row: RankedMethod, alone: SitePlan | None) -> RankedMethod:
    if alone is None or alone.fit.plan is None:
        return row
    return replace_lazily(row, break_even_token_factor=alone.fit.plan.count_days(1) / row.plan.count_days(1))


def _find_larger_batch(
    ranking: Ranking, large: RankedMethod, alone: SitePlan | None, scenarios: Mapping[str, Scenario], planner: Planner
) -> Reversal | None:
    """Give the batch of the row ``large`` to AdamW, one site and the best method across sites, and find a new winner.

    Args:
        alone: one site at that batch.
        scenarios: the scenario of each row across sites, the baseline's first.
    """
    best = next((row for row in ranking.rivals if row is not ranking.one_site), None)
    if best is None:
        return None
    baseline = next(iter(scenarios))
    fits = {baseline: large.fit, ONE_SITE: alone and alone.fit}
    days = {label: fit.plan.count_days(1) for label, fit in fits.items() if fit and fit.plan}
    winners = [row.candidate.label for row in ranking.tied]
    label = best.candidate.label
    if label not in days:
        # A larger batch slows no method down, so a winner that is not overtaken as it is needs no other plan.
        if label in winners and not find_overtaker({**days, label: best.plan.count_days(1)}, [label]):
            return None
        multiple = scenarios[large.candidate.label].accumulate / scenarios[baseline].accumulate
        changes = {"accumulate": round(multiple * scenarios[label].accumulate), "accumulate_sync": "last"}
        if (estimate := planner(vary_scenario(scenarios[label], changes))[1].plan) is not None:
            days[label] = estimate.count_days(1)
    if not days or (overtaker := find_overtaker(days, winners)) is None:
        return None
    settings = {"accumulate": large.candidate.settings["accumulate"]}
    return Reversal("batch", *overtaker, settings, large.plan.global_batch)


def add_bf16_label(ranking: Ranking) -> Ranking:
    """Return the ranking with its bf16 baselines also under the labels by which API users look them up."""
    methods = []
    for method in ranking.methods:
        methods.append(method)
        if method.plan is ranking.baseline and method.plan.scenario.codecs["grads"] == "bf16":
            methods.append(replace_lazily(method, candidate=replace(method.candidate, label=BF16_LABEL, study=None)))
    return replace(ranking, methods=_sort_methods([*methods, *ranking._bf16_rows]))


def _sort_methods(methods: list[RankedMethod]) -> tuple[RankedMethod, ...]:
    def rank(method: RankedMethod) -> tuple[bool, bool, float]:
        is_too_large, days = _rank_plan(method.plan)
        return is_too_large, method.candidate.is_large_batch, days

    return tuple(sorted(methods, key=rank))


def _rank_plan(estimate: RunEstimate) -> tuple[bool, float]:
    return not estimate.memory.fits(), estimate.count_days(1)


def _describe_method(scenario: Scenario) -> tuple[object, ...]:
    """Return the settings that distinguish methods; the learning rate does not affect an estimate."""
    optimizer = scenario.optimizer.model_dump(exclude={"lr": True, "auxiliary": {"lr"}})
    return optimizer, scenario.schedule, scenario.compression, scenario.codecs, scenario.mesh.shape, scenario.accumulate


def _analyze(
    candidate: Candidate, estimate: RunEstimate, utilization: float, simulators: SimulatorCache, traces_curve: bool
) -> _Analysis:
    try:
        target = _find_target_setting(candidate, estimate, utilization, simulators)
    except InputError:  # another rank or interval cannot be planned for this model
        target = None
    shared = simulators.get_shared(estimate.scenario)
    curve = _trace_utilization(estimate, shared) if traces_curve else None
    return _Analysis(target, curve, estimate._find_bottleneck(shared))


def _trace_utilization(estimate: RunEstimate, shared: SharedResults) -> dict[float, float]:
    useful = estimate.utilisation * estimate.step_seconds
    rate, _ = find_slow_link(estimate.scenario)
    return {rate * factor: useful / seconds for factor, seconds in trace_step_seconds(estimate, shared).items()}


def trace_step_seconds(estimate: RunEstimate, shared: SharedResults) -> dict[float, float]:
    """Return a plan's step time at each of :data:`CURVE_FACTORS` times the bandwidth of its slow links."""
    scenario = estimate.scenario
    if estimate.bottleneck_bytes_per_step == 0 and not scenario.network.has_own_links:
        return dict.fromkeys(CURVE_FACTORS, estimate.step_seconds)

    def simulate(factor: float) -> float:
        return retime_step(estimate, scale_slow_links(scenario, factor), shared)

    return BandwidthCurve(simulate, {1.0: estimate.step_seconds}).tabulate(CURVE_FACTORS)


def _find_target_setting(
    candidate: Candidate, estimate: RunEstimate, target: float, simulators: SimulatorCache
) -> TargetSetting | None:
    if (key := candidate.key) is None:
        return None
    scenario = estimate.scenario
    useful = estimate.utilisation * estimate.step_seconds
    current: float = attrgetter(key)(scenario)

    @cache
    def estimate_seconds(value: float) -> float:
        if value == current:
            return estimate.step_seconds
        return estimate_step_seconds(vary_scenario(scenario, {key: value}), simulators)

    if ranks := candidate.ranks:
        # The utilization at the planned rank tells whether to search above or below that rank.
        if useful / estimate.step_seconds >= target:
            ranks = (current, *(rank for rank in ranks if rank > current))
        elif (best := useful / estimate_seconds(ranks[0])) < target:
            return TargetSetting(key, current, None, best)
        else:
            ranks = tuple(rank for rank in ranks if rank < current)
        rank = ranks[bisect.bisect_right(ranks, useful / target, lo=1, key=estimate_seconds) - 1]
        return TargetSetting(key, current, rank, useful / estimate_seconds(rank))
    # With an interval of n, a round takes n * local + overhead seconds, of which n * useful are useful.
    if key == "accumulate":
        # The first and last micro-batch differ from the others, so measure the cost of a third.
        n = max(2, scenario.accumulate)
        useful = useful / scenario.accumulate
        local = estimate_seconds(n + 1) - estimate_seconds(n)
        overhead = estimate_seconds(n) - n * local
    else:
        local = measure_local_step(estimate)
        overhead = current * (estimate.step_seconds - local)
    if useful / target <= local:
        return TargetSetting(key, current, None, useful / local)
    interval = max(candidate.min_interval, math.ceil(overhead / (useful / target - local)))
    return TargetSetting(key, current, interval, useful / (local + overhead / interval))
