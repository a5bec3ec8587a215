"""The conclusion of a comparison over sizes of the mesh: what is fastest on each, and whether more workers help."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.conditions import TOLERANCE, summarize_differences
from simdist._src.reports.compare.fastest_ranges import summarize_ranges
from simdist._src.reports.compare.margins import format_factor
from simdist._src.reports.compare.run_conditions import count_batches
from simdist._src.reports.compare.scaling import ScalingSeries, list_scaling_series
from simdist._src.reports.compare.uncertainty import decide_readings, measure_uncertainty
from simdist._src.reports.compare.verdict import describe_tie_cost
from simdist._src.reports.compare.warnings import list_target_caveats
from simdist._src.reports.compare.winners import winners_hold
from simdist._src.reports.summary_tables.base import seconds_text
from simdist._src.runs.storage.config_diff import is_within
from simdist._src.runs.storage.grouping import select_method_settings
from simdist._src.runs.storage.labels import (
    find_differing_settings,
    group_by_reason,
    join_labels,
    join_words,
    quote_label,
)

#: Settings that only divide the same job among more workers. The global batch is checked by its recorded size.
_SIZE_KEYS = (
    "mesh.replicas", "mesh.shards", "mesh.stages", "mesh.tensor", "workload.batch", "accumulate", "network.site_size",
    "network.island_size",
)  # fmt: skip


class ScalingConclusion(NamedTuple):
    """The answer for one series of meshes.

    Attributes:
        opening: the conditions that differ, and last the sentence that introduces ``rows``.
        rows: each size with its winners or, for a single method, its times.
        remarks: the best size on each network, then the caveats.
    """

    opening: list[str]
    rows: list[tuple[str, str]]
    remarks: list[str]


def build_scaling_conclusions(comparison: Comparison) -> list[ScalingConclusion]:
    """Return a conclusion for each series; none unless the methods were run on several sizes of the mesh."""
    conclusions = []
    for series in list_scaling_series(comparison):
        is_race = len(series.lines) > 1
        subject = "Shortest" if is_race else "Simulated"
        where = f" with {series.title}" if series.title else ""
        opening = [*_describe_conditions(series), f"{subject} {series.quantity}{where}, by number of workers:"]
        describe = _describe_winners if is_race else _describe_times
        rows = [(_name_size(series, workers), describe(series, workers)) for workers in series.sizes]
        remarks = [*_describe_best_sizes(series), *_describe_target(series), *_describe_assumptions(series, comparison)]
        if is_race and all(len(size.timings.common) == 1 for size in series.sizes.values()):
            remarks.append("To see where the winner changes, add --retime network.bandwidth=10Mbit/s,1Gbit/s.")
        conclusions.append(ScalingConclusion(opening, rows, remarks))
    return conclusions


def state_scaling_conclusions(comparison: Comparison) -> list[str]:
    """Return :func:`build_scaling_conclusions` as lines of text."""
    lines = []
    for opening, rows, remarks in build_scaling_conclusions(comparison):
        lines += [*opening, *(f"  {size}: {answer}" for size, answer in rows), *remarks]
    return lines


def summarize_size_differences(series: ScalingSeries) -> str:
    """Return what changes along with the number of workers as a phrase for a footnote; empty if nothing does."""
    names = [*(["global batch"] if _describe_batches(series) else []), *_list_other_changes(series)]
    return f"sizes differ in {join_words(names, limit=3)}" if names else ""


def _count_workers(counts: Iterable[int]) -> str:
    texts = [f"{count:,}" for count in counts]
    return f"{join_words(texts)} worker{'' if texts == ['1'] else 's'}"


def _name_size(series: ScalingSeries, workers: int) -> str:
    mesh = series.describe_mesh(workers)
    return _count_workers([workers]) + (f" ({mesh})" if mesh else "")


def _describe_conditions(series: ScalingSeries) -> Iterator[str]:
    if batches := _describe_batches(series):
        yield (
            f"The global batch changes with the workers, {batches}, so their steps do unequal work. Hold it with "
            "--global-batch in a sweep, or --rungs in a study."
        )
    if keys := _list_other_changes(series):
        yield f"The sizes also differ in {join_words(keys, limit=4)}."
    unequal = {workers: summarize_differences(sized.data.differences) for workers, sized in series.sizes.items()}
    for text in filter(None, dict.fromkeys(unequal.values())):
        yield f"On {_count_workers(at for at in unequal if unequal[at] == text)}, the methods are {text}."


def _describe_batches(series: ScalingSeries) -> str:
    """Return the range of the first method's global batch that is not constant; empty if all are."""
    for line in series.lines.values():
        runs = {str(workers): method.runs[0] for workers, method in line.items() if not method.runs[0].launched}
        batches = sorted((batch, unit) for batch, unit in count_batches(runs).values() if batch)
        if batches and not math.isclose(batches[0][0], batches[-1][0], rel_tol=TOLERANCE):
            return f"between {batches[0][0]:,.0f} and {batches[-1][0]:,.0f} {batches[0][1]} per step"
    return ""


def _list_other_changes(series: ScalingSeries) -> list[str]:
    """Return the keys in which a method differs between the sizes, other than those of the size itself."""
    ignored = [*_SIZE_KEYS, *(["network.bandwidth"] if None not in series.networks.values() else [])]
    keys: set[str] = set()
    for line in series.lines.values():
        # The search for the target trains other lengths on each size.
        runs = [method.runs[0].final_budget or method.runs[0] for method in line.values()]
        keys |= {*find_differing_settings([select_method_settings(run.scenario) for run in runs])}
    return sorted(key for key in keys if not is_within(key, ignored))


def _describe_winners(series: ScalingSeries, workers: int) -> str:
    winners = series.winners[workers]
    own = series.sizes[workers]
    if not winners:
        return "no method reaches the target" if own.has_simulated_time else "a run took no simulated time"
    if len(own.shown) == 1:
        return f"only {quote_label(own.shown[0].label)} was run"
    last = winners[-1]
    text = summarize_ranges(winners)
    if len(winners) == 1 and own.timings.common:
        text += f" from {last.span}" if last.low < last.high else f" at {last.span}"
    if alone := series.one_site.get(workers):
        text += "; one site alone is faster" + (f" up to {alone.end_text}" if alone.high < last.high else "")
    return text


def _describe_times(series: ScalingSeries, workers: int) -> str:
    [label] = series.lines
    sign = "≤" * (label in series.sizes[workers].upper_bounds)
    parts = []
    for name, rate in series.networks.items():
        seconds = math.exp(fmean(series.measure_log_seconds(label, workers, rate)))
        if math.isinf(seconds):
            return "not reached"
        parts.append(sign + seconds_text(seconds) + (f" at {name}" if rate else ""))
    return ", ".join(parts)


def _describe_best_sizes(series: ScalingSeries) -> Iterator[str]:
    """Yield the size with the shortest time on the slowest and on the fastest network, each with its best method."""
    if not series.target.exists:  # a longer step may process more data
        return
    names = [*series.networks]
    for name in dict.fromkeys([names[0], names[-1]]):
        rate = series.networks[name]
        readings = {
            f"{workers:,}": min(
                (series.read_seconds(method.label, workers, rate) for method in sized.shown),
                key=lambda reading: float(reading.mean),
            )
            for workers, sized in series.sizes.items()
        }
        logs = {size: float(reading.mean) for size, reading in readings.items() if math.isfinite(reading.mean)}
        if len(logs) < 2 or (verdict := decide_readings(readings).at()) is None:
            continue
        best = verdict.leaders[0]
        start = f"At {name}, the" if rate else "The"
        where = " on a whole mesh" if series.one_site else ""
        sizes = join_words([size for size in logs if size in verdict.leaders], "or")
        seconds = "≤" * bool(readings[best].overshoot) + seconds_text(math.exp(logs[best]))
        text = f"{start} best time{where} is {seconds} on {sizes} worker{'s' * (sizes != '1')}"
        if verdict.is_tie:
            text += f" (a tie; {describe_tie_cost(verdict.regret, len(verdict.leaders))})"
        smallest, *_, largest = logs
        uncertainty = measure_uncertainty(readings)
        ratios = [
            f"{bound}{format_factor(math.exp(logs[size] - logs[best]))} as long on {size}"
            for size in (smallest, largest)
            if size not in verdict.leaders and (bound := uncertainty.find_bound(size, best)) != "?"
        ]
        yield f"{text}, and {join_words(ratios)}." if ratios else f"{text}."


def _describe_target(series: ScalingSeries) -> Iterator[str]:
    if not series.target.exists:
        return
    if not series.target.by_hand:
        yield "The target is the highest final loss on any size; set another with --target."
    methods = [
        replace(method, label=f"{method.label} on {at:,}")
        for at, sized in series.sizes.items()
        for method in sized.shown
    ]
    yield from list_target_caveats(methods, series.target)
    missed = {
        label: _count_workers(sizes)
        for label, line in series.lines.items()
        if (sizes := [workers for workers in line if label not in series.sizes[workers].reaching])
    }
    if missed:
        parts = [f"{join_labels(labels)} on {sizes}" for sizes, labels in group_by_reason(missed).items()]
        yield f"The target is missed by {'; '.join(parts)}."


def _describe_assumptions(series: ScalingSeries, comparison: Comparison) -> Iterator[str]:
    """Yield the other assumptions under which the winners of a race with the series' runs change."""
    runs = {run for size in series.sizes.values() for run in size.shown_runs}
    names = [
        name
        for race in comparison.rungs.values() or [comparison]
        for name, _, other, _ in race.alternatives
        if other and runs & {*race.shown_runs} and not winners_hold(race, other)
    ]
    if names:
        yield f"Some winners change {join_words([*dict.fromkeys(names)], 'or')} (--table assumptions)."
