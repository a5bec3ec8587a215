"""Ranking of training methods by their estimated time per token on one cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.extras.planner.candidates import (
    BASELINE,
    ONE_SITE,
    OWN_METHOD,
    PIPELINE,
    Candidate,
    describe_pipeline,
    select_precision,
)
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.equal_rows import EqualPlanner
from simdist._src.extras.planner.families import ADAMW, FAMILIES, ORTH_DION, Family, Knobs, Setting
from simdist._src.extras.planner.family_search import FamilySearch
from simdist._src.extras.planner.layout_search import SEARCH_CACHE_SIZE, LayoutSearch
from simdist._src.extras.planner.lazy_fields import Deferred, LazyField, replace_lazily
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.published_losses import PublishedLoss, find_published_loss
from simdist._src.extras.planner.recording_cache import load_or_compute
from simdist._src.extras.planner.retiming import find_slow_link, retime_step, scale_slow_links
from simdist._src.extras.planner.reversals import Reversal, find_tf32_reversal
from simdist._src.extras.planner.site_selection import (
    Planner,
    SitePlan,
    SubsetPlan,
    has_unequal_sites,
    plan_best_site,
    plan_best_subset,
    plan_method_alone,
)
from simdist._src.extras.planner.step_range import could_tie
from simdist._src.reports.compare.conditions import Difference
from simdist._src.reports.compare.real_size import RealSizeComparison
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.runs.replay.bandwidth_curve import BandwidthCurve
from simdist._src.runs.replay.bottleneck import Bottleneck
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

#: Multiples of the cluster's bandwidth at which the utilization is estimated.
CURVE_FACTORS = tuple(10.0 ** (half / 2) for half in range(-4, 5))
#: The largest relative error of a point of that curve that is interpolated. It is too small to decide a winner.
CURVE_TOLERANCE = RESOLUTION / 2
#: The number of rows that are shown by default.
SHOWN_ROWS = 8
_PLAIN_EXCHANGE = {"schedule": BASELINE["schedule"], "compression.replicas": None}


@dataclass(frozen=True)
class RankedMethod:
    """The estimates for one method.

    Attributes:
        step_seconds_by_rate: the step time by the rate of the slow links in bit/s, in ascending order. It is computed
            when it is first read, like ``bottleneck``.
        break_even_token_factor: how many times the tokens of AdamW on one site, at the same global batch, the method
            processes in the same time. It beats one site if it needs fewer to reach the same loss. None if no such run
            fits in memory.
        fit: the result of the search for a layout. ``plan`` uses that layout, if one fits.
        alone: the method's optimizer on one site at the same global batch, if it fits in memory there.
    """

    candidate: Candidate
    plan: RunEstimate
    fit: MemoryFit
    step_seconds_by_rate: LazyField[Mapping[float, float]] = LazyField()
    bottleneck: LazyField[Bottleneck] = LazyField()
    break_even_token_factor: float | None = None
    alone: SitePlan | None = None

    @property
    def curve(self) -> dict[float, float]:
        """The compute utilization by the rate of the slow links in bit/s."""
        useful = self.plan.utilisation * self.plan.step_seconds
        return {rate: useful / seconds for rate, seconds in self.step_seconds_by_rate.items()}

    @property
    def settings(self) -> dict[str, Any]:
        """The overrides of the method, its layout and its connections."""
        return {**self.candidate.settings, **(self.fit.settings if self.fit.plan else {})}

    @property
    def published(self) -> PublishedLoss | None:
        """The nearest published comparison with data-parallel AdamW, if any is known. It is not a prediction."""
        scenario = self.plan.scenario
        has_rounds = self.candidate.setting and self.candidate.setting.knobs.every > 1
        if not has_rounds and (scenario.compression.replicas or scenario.compression.shards):  # as no entry has
            return None
        setup = self.plan.parameters, scenario.mesh.replicas, getattr(scenario.schedule, "every", 1)
        return find_published_loss(scenario.optimizer.name, scenario.schedule.name, *setup)

    def to_dict(self, tokens: float | None = None, utilization: float | None = None) -> dict[str, Any]:
        """Return the row as plain data. The ``value`` of its rank or interval is None if it misses ``utilization``."""
        target = None
        if self.candidate.setting and (key := self.candidate.setting.family.key):
            planned = attrgetter(key)(self.plan.scenario)
            value = planned if self.plan.utilisation >= (utilization or 0) else None
            target = {"key": key, "planned": planned, "value": value, "utilization": self.plan.utilisation}
        memory = self.plan.memory
        published = self.published
        return {
            "method": self.candidate.label,
            "name": self.candidate.name,
            "settings": self.settings,
            "memory_fit": self.fit.to_dict(),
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
            "target": target,
            "curve": [{"bandwidth": rate, "utilization": value} for rate, value in self.curve.items()],
        }


@dataclass(frozen=True)
class Ranking:
    """Methods in order of time per token, followed by those that exceed the memory.

    Attributes:
        scenario: the model and cluster.
        baseline: the estimate for AdamW with gradients averaged in every step.
        utilization: the target compute utilization, if one was given.
        search: plans the other settings of the families.
        left_out: the reason why each remaining method cannot be planned, by label.
        own_label: the row that has the scenario's own method.
        best_site: the index of the site that the one-site row uses.
        subset: the fastest method across unequal sites, without those that it does not need.
        differences: the conditions that planning could not make equal between the rows.
        reversals: the change of matmul precision under which another method wins, if there is one.
        real_size: the rows' times to the baseline's loss, if token multipliers were given.
    """

    scenario: Scenario
    methods: tuple[RankedMethod, ...]
    baseline: RunEstimate
    utilization: float | None
    left_out: Mapping[str, str]
    search: FamilySearch
    own_label: str = OWN_METHOD
    best_site: int | None = None
    subset: SubsetPlan | None = None
    differences: tuple[Difference, ...] = ()
    reversals: tuple[Reversal, ...] = ()
    real_size: RealSizeComparison | None = None

    @property
    def rivals(self) -> list[RankedMethod]:
        """The rows that compete: those that fit in memory."""
        return [row for row in self.methods if row.plan.memory.fits()]

    @property
    def shown(self) -> list[RankedMethod]:
        """The rivals that every reader looks for, and the fastest of the others, up to :data:`SHOWN_ROWS` in all."""
        kept = (OWN_METHOD, ONE_SITE, ADAMW.label, ORTH_DION.label, self.own_label)
        labels = sorted((row.candidate.label for row in self.rivals), key=lambda label: label not in kept)
        return [row for row in self.rivals if row.candidate.label in labels[:SHOWN_ROWS]]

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
        return days[min(days)] if (False, min(days)) < _rank_row(first) else None

    @property
    def tied(self) -> tuple[RankedMethod, ...]:
        """The first method, and the others that fit and may be as fast within the ranges of their step times."""
        leader, *others = self.rivals or self.methods[:1]
        return leader, *(row for row in others if could_tie(leader.plan, row.plan))

    def to_dict(self, tokens: float | None = None) -> dict[str, Any]:
        """Return the ranking as plain data, with the days that ``tokens`` take."""
        return {
            "methods": [method.to_dict(tokens, self.utilization) for method in self.methods],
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
    utilization: float | None = None,
    on_plan: Callable[[str, RunEstimate], None] | None = None,
    given: Collection[str] = (),
) -> Ranking:
    """Fit each family of methods to the model, mesh and network of ``scenario``, and rank them with one site alone.

    Args:
        utilization: the fraction of a step in forward and backward passes at which a setting is strong enough. By
            default, and if it is out of reach, a setting must be near the best of its family.
        on_plan: called with the name and estimate of each row, as soon as it is known.
        given: the dotted keys that the user has set, which the choice of precision and layouts respects.

    Raises:
        InputError: if the target is not between 0 and 1, or the baseline cannot be planned.
    """
    if utilization is not None and not 0 < utilization < 1:
        raise InputError(f"--utilization: got {utilization!r}; expected a fraction between 0 and 1, such as 0.8")
    precision = select_precision(scenario, given)
    scenario = override(scenario, precision)
    base = vary_scenario(scenario, BASELINE)
    simulators = SimulatorCache(size=SEARCH_CACHE_SIZE)
    layouts = LayoutSearch(base, given, simulators)
    planner = EqualPlanner(layouts.plan_shared, simulators, scenario, [{}])
    search = FamilySearch(base, precision, planner, simulators)
    rows: list[RankedMethod] = []
    scenarios: dict[str, Scenario] = {}
    left_out: dict[str, str] = {}

    @contextmanager
    def leave_out_on_error(label: str) -> Iterator[None]:
        try:
            yield
        except InputError as error:
            left_out[label] = str(error)

    def add_row(candidate: Candidate, estimate: RunEstimate, fit: MemoryFit) -> None:
        if on_plan is not None:
            on_plan(candidate.name, estimate)
        rows.append(_build_row(candidate, estimate, fit, simulators))

    def add_family(family: Family) -> None:
        question = "fit", family.label, utilization, sorted(given)
        knobs = load_or_compute(Knobs, scenario, question, lambda: search.fit(family, utilization).knobs)
        candidate = search.build_candidate(setting := Setting(family, knobs))
        add_row(candidate, *search.plan(setting))
        scenarios[family.label] = vary_scenario(base, candidate.settings)

    plain = plan(base, simulators)
    if stages := describe_pipeline(base):
        with suppress(InputError):  # its row reports the error
            layouts.start_shared(vary_scenario(base, stages))  # the slowest search by far
    add_family(ADAMW)
    baseline = rows[0].plan
    for family in FAMILIES[1:]:
        if search.list_settings(family):
            with leave_out_on_error(family.label):
                add_family(family)
    own = vary_scenario(scenario, {})
    equal = (label for label, scenario in scenarios.items() if _describe_method(scenario) == _describe_method(own))
    if (own_label := next(equal, OWN_METHOD)) == OWN_METHOD:
        with leave_out_on_error(OWN_METHOD):
            add_row(Candidate(OWN_METHOD, precision), *planner(own))
            scenarios[OWN_METHOD] = own
    if stages:
        with leave_out_on_error(PIPELINE):
            scenarios[PIPELINE] = vary_scenario(base, stages)
            add_row(Candidate(PIPELINE, {**stages, **precision}, exact=True), *planner(scenarios[PIPELINE]))
    winner = min(rows, key=_rank_row)
    alone = subset = None
    if plain.bottleneck_bytes_per_step or base.network.has_own_links:
        with leave_out_on_error(ONE_SITE):
            alone = plan_best_site(base, simulators, planner)
    if alone is not None:
        rows[:] = [*_add_one_site(rows, scenarios, simulators, planner)]
        add_row(Candidate(ONE_SITE, {**alone.settings, **precision}, exact=True), alone.plan, alone.fit)
        if alone.fit.plan is not None:
            days = alone.fit.plan.count_days(1)
            rows[:] = [replace_lazily(row, break_even_token_factor=days / row.plan.count_days(1)) for row in rows]
    if winner.plan.memory.fits() and has_unequal_sites(base):
        subset = plan_best_subset(scenarios[winner.candidate.label], winner.plan, alone, planner)
    ranking = Ranking(
        scenario,
        tuple(sorted(rows, key=_rank_row)),
        baseline,
        utilization,
        left_out,
        search,
        own_label,
        best_site=alone.site if alone else None,
        subset=subset,
    )
    plans = {row.candidate.label: row.plan for row in ranking.rivals}
    reversal = find_tf32_reversal(plans, winners=[row.candidate.label for row in ranking.tied])
    differences = tuple(planner.find_differences(plans, baseline))
    return replace(ranking, differences=differences, reversals=(reversal,) if reversal else ())


def _build_row(candidate: Candidate, estimate: RunEstimate, fit: MemoryFit, simulators: SimulatorCache) -> RankedMethod:
    scenario = estimate.scenario
    shared = simulators.get_shared(scenario)
    seconds = partial(trace_step_seconds, estimate, shared, find_slow_link(scenario)[0])
    find = partial(load_or_compute, Bottleneck, scenario, "bottleneck", lambda: estimate._find_bottleneck(shared))
    return RankedMethod(candidate, estimate, fit, Deferred(seconds), Deferred(find))


def _add_one_site(
    rows: Sequence[RankedMethod], scenarios: Mapping[str, Scenario], simulators: SimulatorCache, planner: Planner
) -> Iterator[RankedMethod]:
    """Yield the rows with their optimizers on one site, which needs no local steps. The user's method keeps them."""
    sites: dict[str, SitePlan | None] = {}
    for row in rows:
        if row.candidate.label == PIPELINE:
            yield row
            continue
        own = row.candidate.settings
        changes = {key: value for key, value in _PLAIN_EXCHANGE.items() if key in own}
        scenario = vary_scenario(scenarios[row.candidate.label], changes)
        key = repr((scenario.optimizer, scenario.schedule, scenario.compression))
        if key not in sites:
            sites[key] = None
            with suppress(InputError):  # the method needs several replicas
                sites[key] = plan_method_alone(scenario, simulators, planner)
        if (site := sites[key]) and site.fit.plan:
            row = replace_lazily(row, alone=site._replace(settings=changes | site.settings))
        yield row


def _rank_row(row: RankedMethod) -> tuple[bool, float]:
    return not row.plan.memory.fits(), row.plan.count_days(1)


def _describe_method(scenario: Scenario) -> tuple[object, ...]:
    """Return the settings that distinguish methods; the learning rate does not affect an estimate."""
    optimizer = scenario.optimizer.model_dump(exclude={"lr": True, "auxiliary": {"lr"}})
    return optimizer, scenario.schedule, scenario.compression, scenario.codecs, scenario.mesh.shape, scenario.accumulate


def trace_step_seconds(estimate: RunEstimate, shared: SharedResults, rate: float) -> Mapping[float, float]:
    """Return a plan's step time by bandwidth, at each of :data:`CURVE_FACTORS` times the ``rate`` of its slow links."""
    scenario = estimate.scenario
    if estimate.bottleneck_bytes_per_step == 0 and not scenario.network.has_own_links:
        return {rate * factor: estimate.step_seconds for factor in CURVE_FACTORS}

    def simulate(factor: float) -> float:
        return retime_step(estimate, scale_slow_links(scenario, factor), shared)

    curve = BandwidthCurve(simulate, {1.0: estimate.step_seconds}, CURVE_TOLERANCE)
    by_factor = load_or_compute(dict[float, float], scenario, "curve", lambda: curve.tabulate(CURVE_FACTORS))
    return {rate * factor: seconds for factor, seconds in by_factor.items()}
