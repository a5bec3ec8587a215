"""The sentences of ``simdist plan --compare``: the answer, its caveats and the details of ``--verbose``."""

from __future__ import annotations

from collections.abc import Sequence

from simdist._src.base.settings.units import format_count, format_days, format_rate
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.extras.planner.candidates import ONE_SITE
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.crossover import Crossover
from simdist._src.extras.planner.family_search import NEAR_BEST
from simdist._src.extras.planner.lazy_fields import replace_lazily
from simdist._src.extras.planner.memory_fit import rank_fit
from simdist._src.extras.planner.notes import list_baseline_notes
from simdist._src.extras.planner.ranking import RankedMethod, Ranking
from simdist._src.extras.planner.remedies import MIN_SPEEDUP
from simdist._src.extras.planner.retiming import find_slowest_rate
from simdist._src.extras.planner.setup_text import describe_taken_buckets
from simdist._src.extras.planner.site_selection import has_unequal_sites
from simdist._src.extras.planner.step_range import describe_tie
from simdist._src.frontend.commands.plan_header import list_measurement_advice, list_setup_lines
from simdist._src.frontend.commands.plan_summary import (
    describe_batch_split,
    describe_bottleneck,
    describe_factor_padding,
    describe_memory,
    describe_shortfall,
    describe_time,
    describe_unhelpful_sites,
    format_options,
    name_sites,
    round_size,
)
from simdist._src.reports.compare.margins import Margin
from simdist._src.runs.one_site import list_sites
from simdist._src.runs.scenario.row_shares import ASSUMES
from simdist._src.runs.storage.labels import group_by_reason, join_labels, join_words, quote_label

EQUAL_TOKENS_NOTE = "This assumes that all methods need equal tokens. A study may rank otherwise."
_MIN_USEFUL_UTILIZATION = 0.02


def describe_answer(ranking: Ranking, tokens: float | None, names: Sequence[str]) -> list[str]:
    """Return the lines on what is fastest, and on the conditions of that result.

    Args:
        names: those of the sites.
    """
    conditions = [*_describe_startup(ranking, tokens), *(row.describe("--set") for row in ranking.differences)]
    return [*_describe_fastest(ranking, tokens, names), *conditions, *describe_reversals(ranking)]


def list_caveats(ranking: Ranking) -> list[str]:
    """Return the lines below the table: how to read it, what it lacks, and the setup."""
    baseline = ranking.baseline
    scenario = ranking.scenario
    goal = f"its step is within {NEAR_BEST - 1:.0%} of its shortest"
    if ranking.utilization is not None:
        goal = f"it reaches {ranking.utilization:.0%} utilization, or else until {goal}"
    lines = [f"Each method is compressed only until {goal}."] if ranking.rivals else []
    if any(row.candidate.setting and row.candidate.setting.knobs.low_rank_tables for row in ranking.shown):
        lines.append("low-rank tables: the embedding and the head are sent as low-rank factors too.")
    if ranking.methods[0].break_even_token_factor is not None:
        lines.append("break-even: it beats AdamW on one site with up to this many times the tokens.")
    fits = {method.candidate.label: method.fit for method in ranking.methods}
    if sizes := [f"{label} {round_size(fit.needed)}" for label, fit in fits.items() if fit and not fit.plan]:
        lines.append(f"Not ranked, with the least memory found per GPU: {'; '.join(sizes)}")
    lines += [f"Left out {join_labels(labels)}: {why}" for why, labels in group_by_reason(ranking.left_out).items()]
    notes = list_baseline_notes(baseline, [method.plan for method in ranking.methods])
    if baseline.scenario.mesh.replicas != scenario.mesh.replicas:  # its notes concern the layout of that row alone
        notes = [f"for AdamW, {note}" if note in baseline.notes else note for note in notes]
    lines += [*list_setup_lines(baseline, scenario), *(f"note: {note}" for note in notes)]
    if scenario.mesh.replicas == 1:
        lines.append("Methods that reduce the traffic between replicas need --sites or --set mesh.replicas=N.")
    return [*lines, *list_measurement_advice([scenario])]


def list_details(
    ranking: Ranking, crossover: Crossover | None, margin: Margin | None, tokens: float | None
) -> list[str]:
    """Return the lines that ``--verbose`` and the page add."""
    lines = _describe_baseline(ranking, tokens)
    if margin is not None:
        clauses = margin.describe(is_range=False).replace("×", "x")  # as in a plan's other ratios
        lines.append(f"Lead: {_name(ranking.tied[0].candidate.label)} is {clauses}.")
    if crossover is not None:
        rate, low, high = (format_rate(float(f"{rate:.2g}")) for rate in (crossover.bandwidth, *crossover.range))
        direction = "an upload rate of " * find_slowest_rate(ranking.scenario)[1]
        lines.append(f"{crossover.method} has the throughput of one site alone at {direction}{rate} ({low} to {high}).")
    if any(CONNECTIONS_KEY in method.settings for method in ranking.rivals):
        lines.append(
            f"For equal connections, every row has as many TCP windows as the one with the most ({CONNECTIONS_KEY}); "
            f"--set {CONNECTIONS_KEY}=1 prevents that."
        )
    if any(method.alone for method in ranking.methods):
        lines.append("on one site: the step of the method's optimizer there, at the same batch.")
    if buckets := describe_taken_buckets({method.candidate.label: method.plan for method in ranking.methods}):
        lines.append(f"overlap.buckets=auto took {buckets}.")
    options = (f"  {row.candidate.name}: {format_options(row.settings)}" for row in ranking.rivals)
    return [*lines, *_describe_traffic(ranking), *_list_published_losses(ranking), "Options of each row:", *options]


def name_row(method: RankedMethod, ranking: Ranking) -> str:
    """Return the method's name, with its global batch if that differs from the baseline's."""
    batch = method.plan.global_batch
    suffix = "" if batch == ranking.baseline.global_batch else f" ({format_count(batch)} {method.plan.counted[1]})"
    return method.candidate.name + suffix


def describe_reversals(ranking: Ranking) -> list[str]:
    """Return a line if another method wins with TF32."""
    winners = join_words([_name(method.candidate.label) for method in ranking.tied], limit=3)
    return [
        f"Faster float32 matmuls reverse this: with {format_options(reversal.settings)}, {_name(reversal.method)} has "
        f"{reversal.speedup:.3g}x the throughput of {winners}."
        for reversal in ranking.reversals
    ]


def _describe_fastest(ranking: Ranking, tokens: float | None, names: Sequence[str]) -> list[str]:
    """Return the lines on the fastest row, after those on a method that is faster still on one site."""
    first, *others = _describe_winner(ranking, tokens, names)
    method = ranking.faster_alone
    if method is None or method.alone is None:
        return [first, *others]
    if ranking.subset and ranking.subset.plan.count_days(1) < method.alone.plan.count_days(1):
        return [first, *others]
    return [
        f"Fastest: {quote_label(method.candidate.name)} on one site alone.",
        f"  {describe_time(method.alone.plan, tokens)}.",
        f"  {format_options({**method.candidate.settings, **method.alone.settings, **method.alone.fit.settings})}",
        f"Among the rows of the table: {first}",
        *others,
    ]


def _describe_winner(ranking: Ranking, tokens: float | None, names: Sequence[str]) -> list[str]:
    best = ranking.methods[0]
    alone = ranking.one_site
    if not best.plan.memory.fits():
        closest = min(ranking.methods, key=lambda row: rank_fit(row.fit))
        fit = closest.fit
        needed = describe_memory(closest.plan, fit.needed, fit.available)
        lead = f"No method fits in memory. {closest.candidate.label} needs the least: {needed}."
        return [lead, *describe_shortfall(closest.plan, fit)]
    distributed = next(method for method in ranking.methods if method is not alone)
    if not distributed.plan.memory.fits():
        lead = "Fastest: one site alone. No method across sites fits in memory."
        return [lead, _describe_one_site(best, ranking, tokens, names)]
    time = describe_time(distributed.plan, tokens)
    name = name_row(distributed, ranking)
    if (factor := distributed.break_even_token_factor) is None:
        lines = [f"{name}, {time}."]
    elif best is alone:
        lines = [f"one site alone. The best method across sites has {factor:.3g}x its throughput.", f"{name}: {time}."]
    else:
        lines = [f"{name}, with {factor:.3g}x the throughput of one site alone.", f"  {time}."]
    if options := format_options(distributed.settings):
        lines.append(f"  {options}")
    if best is distributed and best.plan.utilisation < _MIN_USEFUL_UTILIZATION:
        lines.append("  This plan is impractical, because the GPUs mostly wait. Try larger GPUs or a smaller model.")
    if (memory := distributed.plan.memory).device and memory.verdict != "fits":
        needed = describe_memory(distributed.plan, memory.reserved(), memory.device)
        lines.append(f"  Memory: {needed}; {memory.verdict}.")
    lines += [f"  {line}" for line in describe_batch_split(distributed.plan)]
    if alone is not None:
        lines.insert(1 if best is alone and factor else len(lines), _describe_one_site(alone, ranking, tokens, names))
    elif ONE_SITE in ranking.left_out:
        lines.append("One site alone may be faster, but could not be planned (see below).")
    subset = ranking.subset
    if subset and factor and factor * subset.unhelpful.speedup > MIN_SPEEDUP * max(1.0, factor):
        # Some of the sites beat both all of them and one alone.
        without = f"{name} without {name_sites(ranking.scenario, subset.unhelpful.sites, names)}"
        return [
            f"Fastest: {without}, with {factor * subset.unhelpful.speedup:.3g}x the throughput of one site alone.",
            f"  {describe_time(subset.plan, tokens)}.",
            f"  {format_options({**distributed.candidate.settings, **subset.settings})}",
            f"Of all sites or one, as in the table: {lines[0]}",
            *lines[1:],
        ]
    lines[0] = f"Fastest: {lines[0]}"
    if others := [row.candidate.label for row in ranking.tied[1:]]:
        labels = ["one site alone" if label == ONE_SITE else label for label in (best.candidate.label, *others)]
        cost = describe_tie([row.plan for row in ranking.tied])
        tie = f"Fastest: a tie of {join_labels(labels)}. Within the estimate's error, {cost}."
        lines[0:1] = tie, lines[0].replace("Fastest", "First by the estimate", 1)
    return [*lines, *describe_unhelpful_sites(ranking.scenario, subset, names, tokens)]


def _describe_startup(ranking: Ranking, tokens: float | None) -> list[str]:
    """Rows are ordered by their steady steps, so say if another row finishes the budget sooner."""
    winner = ranking.tied[0]
    if tokens is None or winner.plan.startup is None or not ranking.rivals:
        return []
    first = min(ranking.rivals, key=lambda method: method.plan.count_days(tokens))
    if first is winner:
        return []
    times = [format_days(method.plan.count_days(tokens)) for method in (first, winner)]
    return [f"Its start-up reverses this: {_name(first.candidate.name)} takes {times[0]}, against {times[1]}."]


def _describe_baseline(ranking: Ranking, tokens: float | None) -> list[str]:
    """Return the lines on the time and the bottleneck of AdamW on all sites, if it fits in memory."""
    if not ranking.baseline.memory.fits():
        return []
    alone = ranking.one_site
    row = next(method for method in ranking.methods if method.plan is ranking.baseline)
    lines = []
    if row is not next(method for method in ranking.methods if method is not alone):
        lines.append(f"AdamW{' across sites' if alone else ''}: {describe_time(row.plan, tokens)}.")
    elif alone is not None:
        lines.append("AdamW across sites:")
    analyzed = replace_lazily(row.plan, bottleneck=row.bottleneck)
    return [*lines, *(f"  {line}" for line in describe_bottleneck(analyzed))]


def _describe_one_site(alone: RankedMethod, ranking: Ranking, tokens: float | None, names: Sequence[str]) -> str:
    plan = alone.plan
    fit = alone.fit
    site = f"one site ({plan.scenario.workers} of {ranking.scenario.workers} workers)"
    if fit.plan is None:
        return (
            f"The model does not fit {site}: AdamW needs at least {describe_memory(plan, fit.needed, fit.available)}."
        )
    if ranking.best_site is not None and has_unequal_sites(ranking.scenario):
        site = f"{name_sites(ranking.scenario, [ranking.best_site], names)} alone"
    return f"AdamW on {site}: {describe_time(plan, tokens)}."


def _describe_traffic(ranking: Ranking) -> list[str]:
    """Return the line on the rows' precision, and those on slow-link bytes that grow with the job or are assumed."""
    codecs = ranking.scenario.codecs
    lines = [f"Before compression, all rows send {codecs['grads']} gradients and {codecs['factors']} factors (wire.*)."]
    if growing := [row.candidate.label for row in ranking.rivals if _crosses_per_micro_batch(row.plan)]:
        lines.append(f"Slow-link bytes grow with the batch, because each micro-batch crosses: {'; '.join(growing)}")
    for method in ranking.rivals:
        assumptions = [note for note in method.plan.notes if ASSUMES in note]
        lines += [f"{method.candidate.label}: {line}" for line in (*describe_factor_padding(method.plan), *assumptions)]
    return lines


def _crosses_per_micro_batch(plan: RunEstimate) -> bool:
    scenario = plan.scenario
    mesh = scenario.mesh
    if not plan.bottleneck_bytes_per_step:
        return False
    if scenario.accumulate_sync == "every" and not scenario.schedule.differs:
        return True
    spans_sites = any(len(site) % (scenario.workers // mesh.replicas) for site in list_sites(scenario))
    return spans_sites and (mesh.stages > 1 or mesh.sharding != "optimizer")


def _list_published_losses(ranking: Ranking) -> list[str]:
    lines, unknown = [], []
    for method in ranking.rivals:
        if (entry := method.published) is not None:
            setup = f"{format_count(entry.parameters)} parameters, {format_count(entry.tokens)} tokens"
            if entry.replicas is not None:
                setup += f", {entry.replicas} replicas, every {entry.interval}"
            losses = f"{entry.loss:.{entry.decimals}f} vs. {entry.baseline_loss:.{entry.decimals}f}"
            lines.append(f"  {method.candidate.label}: {losses} at {setup} ({entry.conditions}; {entry.source})")
        elif not method.candidate.exact:
            unknown.append(method.candidate.label)
    if unknown:
        lines.append(f"  None known to simdist: {'; '.join(unknown)}")
    title = "Nearest published evaluation losses of language models vs. data-parallel AdamW (not predictions):"
    return [title, *lines] if lines else []


def _name(label: str) -> str:
    return "one site alone" if label == ONE_SITE else quote_label(label)
