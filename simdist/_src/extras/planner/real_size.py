"""Plans of given methods on one cluster, each with the advantages of a ranking's row, weighed by token multipliers."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import PLAN_THRESHOLD, disable_full_gc
from simdist._src.base.settings.units import format_count, format_size
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.clock.timing.compute.uncertainty import find_compute_range, is_estimated
from simdist._src.extras.planner.candidates import BASELINE, select_precision
from simdist._src.extras.planner.core import RunEstimate, SimulatorCache, plan
from simdist._src.extras.planner.equal_rows import EqualPlanner
from simdist._src.extras.planner.layout_search import SEARCH_CACHE_SIZE, LayoutSearch
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.notes import list_baseline_notes
from simdist._src.extras.planner.one_site_run import is_exact
from simdist._src.extras.planner.retiming import find_one_way_latency, find_slow_link
from simdist._src.extras.planner.reversals import find_tf32_reversal
from simdist._src.extras.planner.setup_text import (
    describe_devices,
    describe_exchange,
    describe_network,
    describe_taken_buckets,
    name_model,
    summarize_cluster,
)
from simdist._src.extras.planner.site_selection import plan_method_alone
from simdist._src.extras.planner.site_spans import SHARDING_KEYS, measure_spans, read_spans
from simdist._src.extras.planner.step_surface import fit_step_surface, refine_step_seconds
from simdist._src.extras.planner.trainable_scenario import describe_training
from simdist._src.reports.compare.carried_over import CarriedOver, Layout, TrainingScale, measure_compression
from simdist._src.reports.compare.extrapolation import extrapolate
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.one_site import list_redundant_on_one_site
from simdist._src.reports.compare.real_size import DEFAULT_TOKENS, Choice, RealSizeComparison
from simdist._src.runs.one_site import list_sites
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.assumed_values import list_adaptive_parts
from simdist._src.runs.scenario.compression_warnings import can_average_gradients
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.variable_length import find_variable_length_codecs
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.labels import group_by_reason, join_labels, quote_label
from simdist._src.runs.storage.run_reader import Run
from simdist._src.worker.codecs.config import get_cached_codec
from simdist._src.worker.codecs.sparse import SparseCodec

#: A study's verdict is repeated at this multiple of the global batch, because the batch moves every crossover.
BATCH_FACTOR = 4
#: A codec's ``expected_ratio`` stands for the study if it gives the study's compression ratio within this fraction.
_EXPECTED_RATIO_TOLERANCE = 0.1


class StudiedRun(NamedTuple):
    """A run of a study, its global batch, and the tokens that the study's baseline needed."""

    run: Run
    batch: float
    baseline_tokens: float


@disable_full_gc(PLAN_THRESHOLD)
def compare_plans(
    cluster: Scenario,
    methods: Mapping[str, Mapping[str, Any]],
    multipliers: Mapping[str, TokenMultiplier],
    given: Collection[str] = (),
    tokens: float | None = None,
    aliases: Mapping[str, str] = {},
    frees_sharding: bool = False,
    studied: Mapping[str, StudiedRun] = {},
    maps_links: bool = False,
) -> RealSizeComparison:
    """Plan each method on all sites, and on one site at the same global batch and multiplier.

    Args:
        cluster: the model and cluster; its own method is ignored.
        methods: the overrides of each method, by label.
        given: the dotted keys that the user has set, which the choice of precision and layouts respects.
        tokens: the baseline's training tokens.
        aliases: label -> the method whose multiplier it shares, because it is another layout of that method.
        frees_sharding: whether the methods were set up for this cluster. Otherwise shards that span sites keep their
            sharding, as in the study.
        studied: the run from which each method's multiplier comes, by label.
        maps_links: whether to add :attr:`RealSizeComparison.surfaces`.

    Raises:
        InputError: if no method that reaches the baseline's loss can be planned in the GPUs' memory.
    """
    if tokens is not None and not (isinstance(tokens, int | float) and 0 < tokens < math.inf):
        raise InputError(f"tokens: got {tokens!r}; expected a positive number, such as 20e9")
    base = vary_scenario(override(cluster, select_precision(cluster, given)), BASELINE)
    simulators = SimulatorCache(size=SEARCH_CACHE_SIZE)
    free_search = LayoutSearch(base, given, simulators)
    site_size = math.gcd(*map(len, list_sites(base)))
    pinned_search = LayoutSearch(base, {*given, *SHARDING_KEYS}, simulators, site_size)

    def search(scenario: Scenario) -> tuple[RunEstimate, MemoryFit]:
        is_pinned = not frees_sharding and "shards" in measure_spans(scenario)
        return (pinned_search if is_pinned else free_search).plan_shared(scenario)

    planner = EqualPlanner(search, simulators, base, methods.values())
    baseline, _ = planner(base)
    bandwidth, _ = find_slow_link(base)
    has_slow_links = bool(plan(base, simulators).bottleneck_bytes_per_step) or base.network.has_own_links
    choices: dict[str, Choice] = {}
    plans: dict[str, RunEstimate] = {}
    left_out: dict[str, str] = {}
    fixed_settings = {}
    exact = []

    def add_choice(label: str, method: str, estimate: RunEstimate, settings: dict[str, Any], alone: bool) -> None:
        if not estimate.memory.fits():
            left_out[label] = f"it needs {format_size(estimate.memory.reserved())} of memory per GPU"
            return
        curve = refine_step_seconds(estimate, simulators.get_shared(estimate.scenario), bandwidth)
        if connections := estimate.scenario.network.parallel_connections:  # they may matter only on other links
            settings[CONNECTIONS_KEY] = connections
        sizes = estimate.bottleneck_bytes_per_step or 0.0, estimate.memory.reserved()
        choices[label] = Choice(method, curve, estimate.global_batch, alone, *sizes, settings, estimate.step_range)
        plans[label] = estimate

    varied = {}
    for label, settings in methods.items():
        with suppress(InputError):  # the loop below names it
            varied[label] = vary_scenario(base, settings).to_dict()
    redundant = list_redundant_on_one_site(varied)
    for label, settings in methods.items():
        name = label
        method = aliases.get(label, label)
        try:
            scenario = vary_scenario(base, settings)
            estimate, fit = planner(scenario)
            add_choice(label, method, estimate, {**fit.settings}, False)
            if multipliers[method].source != "given" and (fixed := list_fixed_settings(scenario)):
                fixed_settings[label] = fixed
            if is_exact(scenario):
                exact.append(label)
            name = f"{label}, one site alone"
            if label in aliases or label in redundant or not has_slow_links:
                continue
            if site := plan_method_alone(scenario, simulators, planner):
                add_choice(name, label, site.plan, {**site.settings, **site.fit.settings}, True)
        except InputError as error:
            left_out[name] = str(error)

    notes = [f"Left out {join_labels(labels)}: {why}." for why, labels in group_by_reason(left_out).items()]
    if all(multipliers[choice.method].bound == "lower" for choice in choices.values()):
        raise InputError(" ".join(["got no method that reaches the baseline's loss and can be planned.", *notes]))
    if has_slow_links and not any(choice.is_one_site for choice in choices.values()):
        notes.append("One site alone is not shown, and may be faster.")
    if any(choice.is_one_site and choice.method not in exact for choice in choices.values()):
        notes.append("One site alone has fewer replicas and no compression, but the losses measured across sites.")
    if is_estimated(base.compute):
        low, high = find_compute_range(base.compute).crossover
        notes.append(f"GPU time is estimated, so crossovers may be at {low:.1f} to {high:.1f} times those shown.")
    needed = {
        label: extrapolate(multipliers[choice.method], baseline.parameters).value for label, choice in choices.items()
    }
    if reversal := find_tf32_reversal({label: plans[label] for label in plans if needed[label] < math.inf}, needed):
        notes.append(
            f"With --set compute.tf32=true, {quote_label(reversal.method)} is the fastest on this link, by "
            f"{reversal.speedup:.3g}×. The time of a low-rank update on a GPU is not validated."
        )
    shared = list_baseline_notes(baseline, [plan for plan in plans.values() if plan.startup is None])
    notes += shared
    planned = {label: plans[label] for label in methods if label in plans}
    for note in dict.fromkeys(note for estimate in planned.values() for note in estimate.notes if note not in shared):
        notes.append(
            f"{'; '.join(label for label, planned_run in planned.items() if note in planned_run.notes)}: {note}"
        )
    for label, estimate in planned.items():
        if estimate.startup is not None:
            notes.append(f"{label}: the times leave out a start-up of {len(estimate.startup.ends):,} steps.")
    unit = baseline.counted[1]
    sizes = f"{format_count(baseline.parameters)} parameters, {baseline.global_batch:,} {unit} per step"
    meshes = dict.fromkeys(str(plan.scenario.mesh.shape) for plan in planned.values())
    setup = {
        "Model": f"{name_model(base)}, {sizes}",
        "GPUs": f"{' or '.join(meshes) or base.mesh.shape}, {describe_devices(base, ' at')}",
        "Network": describe_network(base),
        "Default exchange": describe_exchange(base),
        **({"Buckets": buckets} if (buckets := describe_taken_buckets(planned)) else {}),
        "Default encoding": f"{base.codecs['grads']} gradients and {base.codecs['factors']} factors",
    }
    comparison = RealSizeComparison(
        choices, multipliers, name_model(base), baseline.parameters, tokens or DEFAULT_TOKENS, unit, bandwidth, setup
    )
    differences = planner.find_differences(plans, baseline)
    carried = {
        label: _carry_over(studied_scenario, plans[label], comparison.tokens, multipliers[label], label in exact)
        for label, studied_scenario in studied.items()
        if label in plans
    }
    assumed = {
        label: parts
        for label, carried_over in carried.items()
        if (parts := _list_assumed(plans[label].scenario, carried_over))
    }
    comparison = replace(comparison, carried_over=carried, assumed_traffic=assumed, caption=summarize_cluster(base))
    scenarios = {
        label: describe_training(estimate.scenario, estimate.global_batch, comparison.tokens)
        for label, estimate in plans.items()
    }
    surfaces = {label: fit_step_surface(estimate) for label, estimate in planned.items() if maps_links}
    comparison = replace(comparison, latency=find_one_way_latency(base), surfaces=surfaces, scenarios=scenarios)
    if unplanned := [label for label in methods if label not in choices]:
        omission = f"Not ranked across sites: {join_labels(unplanned)} could not be planned (see the notes)."
        comparison = replace(comparison, omissions=[omission])
    return replace(comparison, fixed_settings=fixed_settings, exact=exact, differences=differences, notes=notes)


def add_larger_batch(
    comparison: RealSizeComparison,
    cluster: Scenario,
    methods: Mapping[str, Mapping[str, Any]],
    given: Collection[str] = (),
) -> RealSizeComparison:
    """Repeat a result of :func:`compare_plans` with :data:`BATCH_FACTOR` times each method's ``accumulate``."""
    larger = {label: {**keys, "accumulate": BATCH_FACTOR * keys["accumulate"]} for label, keys in methods.items()}
    try:
        cluster = override(cluster, {"accumulate": BATCH_FACTOR * cluster.accumulate})
        aliases = {label: choice.method for label, choice in comparison.choices.items() if label != choice.method}
        larger = {
            label: scenario for label, scenario in larger.items() if aliases.get(label, label) in comparison.multipliers
        }
        repeated = compare_plans(cluster, larger, comparison.multipliers, given, comparison.tokens, aliases)
    except InputError as error:
        return replace(comparison, notes=[*comparison.notes, f"A larger batch cannot be planned: {error}"])
    missing = [label for label in comparison.choices if label not in repeated.choices]
    notes = [f"The larger batch cannot be planned for {join_labels(missing)}."] if missing else []
    return replace(comparison, larger_batch=repeated, notes=[*comparison.notes, *notes])


def _list_assumed(scenario: Scenario, carried: CarriedOver) -> list[str]:
    """Return the names of the parts whose bytes depend on values, and are not planned as the study measured them."""
    names = [part.name for part in list_adaptive_parts(scenario)]
    ratios = carried.study.compression or 0.0, carried.plan.compression or 0.0
    if not math.isclose(*ratios, rel_tol=_EXPECTED_RATIO_TOLERANCE):
        names += [codec.name for codec in find_variable_length_codecs(scenario).values()]
    return list(dict.fromkeys(names))


def _carry_over(
    studied: StudiedRun, planned: RunEstimate, tokens: float, multiplier: TokenMultiplier, exact: bool
) -> CarriedOver:
    scenario = planned.scenario
    # Unless an optimizer averages the gradients itself, its messages only share out its work.
    averages = can_average_gradients(scenario.optimizer.unwrap())
    skipped = ["activations", "activation_grads", *([] if averages else ["optimizer"])]

    def measure(
        sent: Mapping[Any, float], parameters: int | None, replicas: int, workers: int, batch: float, total: float
    ) -> TrainingScale:
        needed = extrapolate(multiplier, parameters).value
        steps = needed * total / batch if math.isfinite(needed) else None
        ratio = measure_compression(sent, parameters, replicas, workers, skipped)
        return TrainingScale(parameters, batch, steps, steps and steps / scenario.schedule.cycle, replicas, ratio)

    run = studied.run
    in_study = measure(
        run.bytes_by_purpose,
        run.summary.get("parameters"),
        run.scenario.get("mesh", {}).get("replicas", 1),
        run.summary.get("workers", 1),
        studied.batch,
        studied.baseline_tokens,
    )
    replicas = scenario.mesh.replicas
    in_plan = measure(planned.sent, planned.parameters, replicas, scenario.workers, planned.global_batch, tokens)
    layouts = (
        Layout(run.scenario.get("mesh", {}), read_spans(run.scenario) or {}),
        Layout(scenario.mesh.model_dump(), measure_spans(scenario)),
    )
    return CarriedOver(in_study, in_plan, exact, *layouts)


def list_fixed_settings(scenario: Scenario) -> list[str]:
    """Return, as ``KEY=VALUE``, a method's ranks and its counts of kept elements per message."""
    data = scenario.to_dict()
    fixed = []
    for key, value in flatten_config({section: data[section] for section in (*BASELINE, "wire")}).items():
        is_fixed = key.endswith((".rank", ".rank_max")) and value is not None
        if isinstance(value, str) and (key.startswith("wire.") or key.endswith("codec")):
            codec = get_cached_codec(value)
            is_fixed = isinstance(codec, SparseCodec) and codec.k is not None and not getattr(codec, "chunk", None)
        if is_fixed:
            fixed.append(f"{key}={value}")
    return fixed
