"""The headline of a comparison: a short conclusion and one compact table."""

from __future__ import annotations

import math
import shlex
import sys
import textwrap
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import NamedTuple

from simdist._src.reports.compare.break_evens import choose_reference_method, find_break_evens
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.confidence_intervals import Interval, mean_interval
from simdist._src.reports.compare.fastest_ranges import FastestRange, summarize_ranges
from simdist._src.reports.compare.loss_metrics import round_target_up
from simdist._src.reports.compare.margins import format_factor
from simdist._src.reports.compare.methods import find_shared_loss, list_reaching
from simdist._src.reports.compare.missed_targets import describe_misses, find_near_misses
from simdist._src.reports.compare.planned_studies import StudyPlan, list_planned_study_notes, read_study_plan
from simdist._src.reports.compare.second_size import find_second_size
from simdist._src.reports.compare.traffic import BYTES_NOTE
from simdist._src.reports.compare.verdict import decide, describe_tie_cost, format_tie_cost
from simdist._src.reports.compare.warnings import describe_upper_bounds
from simdist._src.reports.compare.winners import (
    count_choices,
    describe_changed_winners,
    describe_holding_winners,
    describe_untested,
    list_winners,
    name_choice,
    name_winner,
)
from simdist._src.reports.page.scaling_conclusion import state_scaling_conclusions
from simdist._src.reports.summary_tables.base import (
    RATIO_SCALES,
    SECOND_SCALES,
    SIZE_SCALES,
    TIME_SCALES,
    Cell,
    Table,
    format_column,
    geomean_cell,
    mean_cell,
    seconds_text,
    size_text,
)
from simdist._src.reports.summary_tables.comparison import (
    STEP_NOTE,
    Row,
    describe_one_site,
    mark_upper_bound,
    to_target_cell,
)
from simdist._src.reports.summary_tables.ladder import describe_order
from simdist._src.reports.summary_tables.privacy import add_epsilon_column
from simdist._src.runs.storage.labels import join_labels, join_words, quote_label
from simdist._src.runs.storage.launched_scripts import describe_memory_shortage

_GAP = "  "
#: method names are wrapped rather than squeezed below this many columns
_MIN_LABEL_WIDTH = 12
_MAX_CAVEATS = 3


class Conclusion(NamedTuple):
    """The answer of a report at one target.

    Attributes:
        statements: sentences, of which the last introduces ``ranges`` if there are any.
        ranges: each range of bandwidth, with the name of what is fastest there and its lead.
        caveats: the most important qualifications, of one sentence each.
        details: the other qualifications, for the page and JSON.
    """

    statements: list[str]
    ranges: list[tuple[FastestRange, str, str]]
    caveats: list[str]
    details: list[str]


def list_preconditions(comparison: Comparison) -> list[str]:
    """Return the sentences that must precede any winner, because they may void it."""
    sentences = [note for note in comparison.condition_notes if note != comparison.alignment]
    sentences += list_planned_study_notes(comparison.methods, comparison.reaching) if comparison.target.exists else []
    sentences += describe_upper_bounds(comparison.shown, comparison.target)
    if comparison.data.mixes_revisions:
        sentences.append("These runs mix numerics revisions, so this comparison is unreliable.")
    if large := [method.label for method in comparison.shown if describe_memory_shortage(method.runs[0].summary)]:
        sentences.append(f"{join_labels(large, limit=3)} {'does' if len(large) == 1 else 'do'} not fit in memory.")
    return sentences


def describe_scale(comparison: Comparison) -> list[str]:
    """Return the caveat that a winner's bandwidths belong to this job, with the command for one of real size."""
    if count_choices(comparison) < 2 or not comparison.timings.common:
        return []
    runs = comparison.shown_runs
    size, *others = {run.summary.get("parameters") for run in runs}
    model = f"the model ({size:,} parameters here)" if size and not others else "the model"
    text = f"Bandwidths scale with {model}, the device and the batch."
    if comparison.lacks_losses or any(run.launched or run.imported for run in runs):
        return [text]
    if (planned := find_second_size(comparison)) and planned.ranges:
        cluster = f"{planned.model} on {planned.caption}, with {planned.batch_text}"
        answer = f"For {cluster}, the fastest is {planned.list_fastest()}."
        return [" ".join([text, *planned.condition_notes, answer])]
    options = shlex.join((read_study_plan(runs) or StudyPlan()).options) or "--model llama3-8b --link 1Gbit/s,30ms"
    return [f"{text} At real size:\n  simdist report {comparison.source} {options}"]


def build_conclusion(comparison: Comparison) -> Conclusion:
    """Return what is fastest in each range of bandwidth or, without ranges, the best time, final loss and bytes."""
    statements = list_preconditions(comparison)
    alignment = [*filter(None, [comparison.alignment])]
    scale = describe_scale(comparison)
    changes = describe_changed_winners(comparison)
    untested = describe_untested(comparison)
    holding = describe_holding_winners(comparison)
    if comparison.lacks_losses:
        statements += [f"{_describe_steps(comparison)}.", f"No loss was recorded; {_describe_bytes(comparison)}."]
        return Conclusion([*statements, *alignment], [], [*scale, *changes[:1], *untested], [*holding, *changes[1:]])
    if ranges := comparison.ranges:
        link = "the link between sites" if comparison.one_site else "the slow links"
        rate = "download rate" if comparison.fixed_upload else "bandwidth"
        intervals = f" ({comparison.uncertainty.name}s)" if any(fastest.end for fastest in ranges) else ""
        statements = [*alignment, *statements, f"Fastest to {comparison.target.goal}, by {rate} of {link}{intervals}:"]
    else:
        statements += _rank_on_one_network(comparison)
        statements += [f"{_describe_losses(comparison)}; {_describe_bytes(comparison)}.", *alignment]
    one_site = _explain_one_site(comparison, ranges)
    notes = [*_explain_shared_target(comparison), *_describe_misses(comparison), *changes[:1], *one_site[:1]]
    notes += [*untested, *one_site[1:]]
    details = [*notes[_MAX_CAVEATS:], *_describe_other_crossovers(comparison), *holding, *changes[1:]]
    rows = [(fastest, name_winner(comparison, fastest), _qualify_lead(comparison, fastest)) for fastest in ranges]
    for fastest, name, _ in rows:
        if not fastest.is_tie and (margin := comparison.measure_margin(fastest)) and margin.challenger:
            details.append(f"From {fastest.span}, {name} is {margin.describe()}.")
    return Conclusion(statements, rows, [*scale, *notes[:_MAX_CAVEATS]], details)


def state_conclusion(
    comparison: Comparison, with_details: bool = True, omitted: Collection[str] = (), width: int = sys.maxsize
) -> str:
    """Return the conclusion as lines of text, which are indented below each rung if there are several.

    Args:
        omitted: caveats to leave out, if there are no rungs.
        width: the columns to which the table of ranges wraps the names of its winners.
    """
    if comparison.by_workers:
        rest = state_conclusion(replace(comparison, by_workers={}, shared=comparison.data), with_details, (), width)
        return "\n".join([*state_scaling_conclusions(comparison), rest])
    if comparison.rungs:
        lines = [describe_order(comparison)]
        for rung, at_rung in comparison.rungs.items():
            text = state_conclusion(
                replace(at_rung, source=comparison.source, shared=at_rung.data), with_details, (), width - 2
            )
            lines += [f"At {rung.label}:", textwrap.indent(text, "  ")]
        return "\n".join(lines)
    statements, ranges, caveats, details = build_conclusion(comparison)
    rows = [("range", "fastest", "lead"), *((fastest.span, name, lead) for fastest, name, lead in ranges)]
    table = _format_ranges(rows, width) if ranges else []
    caveats = [caveat for caveat in caveats if caveat not in omitted]
    return "\n".join([*statements, *table, *caveats, *(details if with_details else ())])


def _format_ranges(rows: Sequence[tuple[str, str, str]], width: int) -> list[str]:
    """Return the lines of a table of ranges, winners and leads. A long name or lead continues in its own column."""
    spans, names, leads = (max(map(len, column)) for column in zip(*rows, strict=True))
    room = width - spans - 3 * len(_GAP)
    leads = min(leads, max(_MIN_LABEL_WIDTH, room - names, room // 3))
    widths = spans, min(names, max(_MIN_LABEL_WIDTH, room - leads)), leads
    lines = []
    for row in rows:
        cells = (textwrap.wrap(text, size, break_on_hyphens=False) for text, size in zip(row, widths, strict=True))
        lines += [
            _GAP.join(["", *map(str.ljust, parts, widths, strict=False)]).rstrip()
            for parts in zip_longest(*cells, fillvalue="")
        ]
    return lines


def _rank_on_one_network(comparison: Comparison) -> list[str]:
    """Return a sentence on the methods and one on one site alone, of which the winner's comes first."""
    times = _describe_times(comparison)
    if not (alone := describe_one_site(comparison)):
        return [f"{times}."]
    if any(fastest.is_one_site for fastest in list_winners(comparison)):
        return [f"{alone}.", f"Across sites: {times}."]
    return [f"{times}.", f"{alone}."]


def _explain_shared_target(comparison: Comparison) -> list[str]:
    """Say why the target is not the baseline's final loss, and how to get that one."""
    if (default := comparison.baseline_target) is None:
        return []
    reaching = list_reaching(comparison.shown, default)
    who = f"Only {join_labels(reaching, limit=3)}" if reaching else "No method"
    verb = "reach" if len(reaching) > 1 else "reaches"
    option = f"--target {round_target_up(default.loss):.4g}"
    return [f"{who} {verb} the baseline's final loss ({option}), so the target is the lowest loss that all share."]


def _qualify_lead(comparison: Comparison, fastest: FastestRange) -> str:
    if fastest.is_tie:
        return f"tie; {format_tie_cost(fastest.regret)}"
    margin = comparison.measure_margin(fastest)
    return f"up to {format_factor(margin.lead)}" if margin else ""


def _describe_other_crossovers(comparison: Comparison) -> list[str]:
    """Return sentences on the crossovers that limit no range: those within ties, and those with the reference."""
    if not comparison.ranges:
        return []
    shown = {(span.end.below, span.end.above) for span in comparison.ranges if span.end}
    within = [
        f"{name_choice(comparison, crossover.above)} overtakes {name_choice(comparison, crossover.below)} "
        f"at {crossover.text}"
        for crossover in comparison.race.crossovers
        if (crossover.below, crossover.above) not in shown
    ]
    sentences = [f"By the mean times, {join_words(within)}."] if within else []
    shown |= {(crossover.below, crossover.above) for crossover in comparison.race.crossovers}
    found = find_break_evens(comparison.race, choose_reference_method(comparison))
    if others := [
        f"{quote_label(crossover.below)} below {crossover.text}"
        for crossover in found
        if (crossover.below, crossover.above) not in shown
    ]:
        sentences.append(f"Faster than {quote_label(found[0].above)}: {join_words(others)}.")
    return sentences


def _explain_one_site(comparison: Comparison, ranges: list[FastestRange]) -> list[str]:
    """Define the one-site reference, and name the best methods across sites if its range hides one of them."""
    if (alone := comparison.one_site) is None:
        return []
    workers = comparison.first_runs[alone.method].summary.get("workers")
    verb = "takes" if alone.workers == 1 else "take"
    who = f"{alone.workers} of the {workers} workers {verb} the whole batch"
    notes = [f"One site alone: {who}, with the losses measured across sites."]
    across = comparison.ranges_across_sites
    if {span.labels[0] for span in across} - {label for span in ranges for label in span.labels}:
        notes.append(f"Fastest on all sites: {summarize_ranges(across)}.")
    return notes


def _describe_misses(comparison: Comparison) -> list[str]:
    parts = describe_misses(comparison)
    winners = [fastest for fastest in list_winners(comparison) if fastest.undecided]
    if undecided := dict.fromkeys(label for fastest in winners for label in fastest.undecided):
        parts.append(f"with more steps, {join_labels(undecided, 'or', 3)} may be fastest")
    if parts and (loss := find_shared_loss(comparison.shown, comparison.target)) is not None:
        parts.append(f"compare all methods with --target {loss:.4g}")
    return [f"{'; '.join(parts)}."] if parts else []


def build_loss_cells(comparison: Comparison) -> list[Cell]:
    """Return each method's final loss, with equal decimals unless some need an exponent."""
    cells = [mean_cell(mean_interval([*method.settings[0].losses.values()])) for method in comparison.shown]
    numbers = {cell: cell.value for cell in cells if cell.value is not None and math.isfinite(cell.value)}
    if any("e" in cell.text for cell in numbers):
        return cells
    decimals = max((len(cell.text.split()[0].partition(".")[2]) for cell in numbers), default=0)
    texts = {}
    for cell, mean in numbers.items():
        interval = f" ± {cell.high - mean:.{decimals}f}" if cell.high is not None and cell.high > mean else ""
        texts[cell] = f"{mean:.{decimals}f}{interval}"
    return [replace(cell, text=texts.get(cell, cell.text)) for cell in cells]


def _build_cells(values: Sequence[float], units: Sequence[tuple[float, str]]) -> list[Cell]:
    texts = format_column(values, units)
    return [Cell(text, None if math.isnan(value) else value) for text, value in zip(texts, values, strict=True)]


def _build_time_cells(comparison: Comparison, at: int, place: str) -> list[Cell]:
    """Return the times to the target on one of ``data.panel_networks``, with that of one site alone last."""
    network = [name for name, _ in comparison.data.timed_networks].index(place)
    logs = {label: [logs[at] for logs in by_seed.values()] for label, by_seed in comparison.log_times.items()}
    seconds = {label: math.exp(sum(by_seed) / len(by_seed)) for label, by_seed in logs.items()}
    bounds = {label: float(miss.seconds[network]) for label, miss in find_near_misses(comparison).items()}
    alone = [comparison.one_site.seconds] if comparison.one_site else []
    cells = _build_cells([*(seconds | bounds).values(), *alone], TIME_SCALES)
    for row, method in enumerate(comparison.shown):
        reached = sum(map(math.isfinite, logs[method.label]))
        if 0 < reached < len(logs[method.label]):
            cells[row] = Cell(f"{reached}/{len(logs[method.label])} seeds")
        elif not reached:
            missed = to_target_cell(method, comparison.target, logs[method.label][:1], TIME_SCALES)
            cells[row] = Cell(f">{cells[row].text}", exported=missed.text) if method.label in bounds else missed
    labels = [*seconds, *comparison.one_site_curve]
    return [mark_upper_bound(comparison, label, cell) for label, cell in zip(labels, cells, strict=True)]


def build_headline_table(comparison: Comparison) -> Table:
    """Return a row per method: final loss, bytes per step, time to the target loss at up to 3 bandwidths."""
    target = comparison.target
    traffic = comparison.data.traffic
    is_timed = target.exists and comparison.has_simulated_time
    alone = comparison.one_site if is_timed else None
    losses = dict(zip(comparison.first_runs, build_loss_cells(comparison), strict=True))
    if alone:
        losses[alone.label] = losses[alone.method]
    columns: dict[str, Sequence[Cell | str]] = {"method": [*losses], "final loss": [*losses.values()]}
    for kind, sizes in traffic.items():
        on_one_site = [math.nan if kind == "total" else 0] if alone else []
        columns[f"{kind} bytes"] = _build_cells([*sizes.values(), *on_one_site], SIZE_SCALES)
    for at, place in enumerate(comparison.data.panel_networks):
        name = "time" if place == OWN_NETWORK else place
        if comparison.lacks_losses:
            columns[name] = _build_cells([*comparison.data.step_seconds[place].values()], SECOND_SCALES)
        elif is_timed:
            columns[name] = _build_time_cells(comparison, at, place)
    header = [*columns]
    rows: list[Row] = [[*row] for row in zip(*columns.values(), strict=True)]
    title = f"Final {comparison.final_kind} loss"
    title += f", bytes per step and simulated time to {target.goal}" if is_timed else " and bytes per step"
    note = BYTES_NOTE if "slow-link" in traffic else "Bytes are summed over all workers."
    if comparison.lacks_losses:
        title, note = "Bytes and simulated time per step", f"{note} {STEP_NOTE}" if comparison.has_scripts else note
        return Table("headline", title, header, rows, note).select_columns({*header} - {"final loss"})
    runs = {method.label: method.runs for method in comparison.shown}
    groups = [*runs.values(), *([runs[alone.method]] if alone else [])]
    if any(isinstance(cell, Cell) and cell.text.startswith(">") for row in rows for cell in row):
        note += " A time after > is that of a whole run that ends just short of the target."
    if is_timed and comparison.upper_bounds:
        note += " A time after ≤ is that of a first measurement that is already beyond the target."
    table = Table("headline", title, header, rows, note, target=target.goal if target.exists else "", target_column=1)
    return add_epsilon_column(table, groups).mark_origin(comparison.origin)


def format_headline_table(comparison: Comparison, width: int = 100) -> str:
    """Return the headline table as plain text with its title and note, wrapping method names to fit ``width``."""
    table = build_headline_table(comparison)
    rows = [list(table.header), *table.texts]
    first, *others = (max(map(len, column)) for column in zip(*rows, strict=True))
    first = min(first, max(_MIN_LABEL_WIDTH, width - sum(others) - len(_GAP) * len(others)))
    rows.insert(1, ["-" * columns for columns in (first, *others)])
    lines = textwrap.wrap(table.title, width)
    for label, *cells in rows:
        start, *rest = textwrap.wrap(label, first, subsequent_indent=_GAP) or [""]
        lines += [_GAP.join([start.ljust(first), *map(str.rjust, cells, others, strict=False)]), *rest]
    return "\n".join([*lines, *textwrap.wrap(table.note, width)])


def _describe_steps(comparison: Comparison) -> str:
    """State the shortest step time at the lowest and the highest bandwidth, and which methods have it."""
    if comparison.data.mixes_problems:
        return "Step times are not ranked"
    networks = [*comparison.data.step_seconds]
    by_leaders = dict[str, list[str]]()
    for place in dict.fromkeys([networks[0], networks[-1]]):
        verdict = comparison.decide_on(place)
        assert verdict is not None  # every method has a step time
        least = comparison.data.step_seconds[place][verdict.leaders[0]]
        who = _name_methods(comparison, verdict.leaders)
        by_leaders.setdefault(who, []).append(seconds_text(least) + _describe_network(place))
    if len(comparison.shown) == 1:
        return f"A step of {who} takes a simulated {join_words(by_leaders[who])}"
    shortest = (f"{join_words(times)} ({who})" for who, times in by_leaders.items())
    return f"The shortest step takes a simulated {join_words([*shortest])}"


def _describe_times(comparison: Comparison) -> str:
    target = comparison.target
    if not target.exists:
        return f"There is no target loss, because {target.rule}"
    if not comparison.has_simulated_time:
        return "Times are not compared, because a run took no simulated time"
    goal = target.goal
    networks = [name for name, _ in comparison.data.timed_networks]
    means = comparison.mean_log_times
    reaching = comparison.reaching
    every_seed = " with every seed" if comparison.seeds > 1 else ""
    if not reaching:
        return f"No method reaches {goal}{every_seed}"
    if len(reaching) == 1:
        sign = "≤" * (reaching[0] in comparison.upper_bounds)
        times = [
            sign + _format_log_time(means[reaching[0]][at]) + _describe_network(networks[at])
            for at in dict.fromkeys((0, len(networks) - 1))
        ]
        rivals = sum(not method.lacks_loss(target.kind) for method in comparison.shown) > 1
        name = quote_label(reaching[0])
        who = f"Only {name} reaches {goal}{every_seed}," if rivals else f"{name} reaches {goal}"
        return f"{who} in a simulated {join_words(times)}"

    verdict = comparison.decide_on(networks[0], with_one_site=False)  # several networks would have given ranges
    assert verdict is not None
    leaders = verdict.leaders
    verb = "tie for the shortest time to" if verdict.is_tie else "is fastest to"
    text = f"{_name_methods(comparison, leaders, True)} {verb} {goal}{_describe_network(networks[0])}"
    remarks = [describe_tie_cost(verdict.regret, len(leaders))] if verdict.is_tie else []
    if others := {
        label: means[label][0] for label in comparison.race.curves if label in reaching and label not in leaders
    }:
        other = _choose_reference(comparison, others)
        gain = Interval(others[other] - means[leaders[0]][0], comparison.uncertainty.between(leaders[0], other), 1)
        if (bound := comparison.uncertainty.find_bound(other, leaders[0])) != "?":
            remarks.append(f"{geomean_cell(gain, RATIO_SCALES).mark_bound(bound).text} as fast as {quote_label(other)}")
    return f"{text}: {'; '.join(remarks)}" if remarks else text


def _format_log_time(log_seconds: float) -> str:
    return geomean_cell(Interval(log_seconds, math.nan, 1), TIME_SCALES).text


def _describe_losses(comparison: Comparison) -> str:
    verdict = comparison.data.final_loss_verdict
    loss = f"final {comparison.final_kind} loss"
    if not comparison.data.ranks_final_losses:
        return "Final losses are not ranked"
    if verdict is None:
        has_diverged = any(run.diverged for run in comparison.shown_runs)
        return "Training diverged" if has_diverged else "No final loss was recorded"
    cells = {
        label: mean_cell(mean_interval([*by_seed.values()])) for label, by_seed in comparison.data.final_losses.items()
    }
    best = verdict.leaders[0]
    value = cells[best].text
    if len(comparison.shown) == 1:
        return f"The {loss} is {value}"
    if sum(not method.lacks_loss(comparison.final_kind) for method in comparison.shown) == 1:
        return f"The {loss} of {quote_label(best)} is {value}"
    verb = "tie for the lowest" if verdict.is_tie else "has the lowest"
    values = " to ".join(dict.fromkeys([value, cells[verdict.leaders[-1]].text]))
    return f"{_name_methods(comparison, verdict.leaders, True)} {verb} {loss} ({values})"


def _describe_bytes(comparison: Comparison) -> str:
    used = [(kind, sizes) for kind, sizes in comparison.data.traffic.items() if any(sizes.values())]
    if not used:
        return "no bytes are sent"
    kind, sizes = used[0]
    fewest = min(sizes.values())
    verdict = decide({label: math.log(size) if size else -math.inf for label, size in sizes.items()}).at()
    others = {label: sizes[label] for label in (verdict.behind if verdict else ())}
    if not others:
        where = "in total" if kind == "total" else "over the slow links"
        return f"{'training' if len(sizes) == 1 else 'each method'} sends {size_text(fewest)} per step {where}"
    leaders, other = [label for label in sizes if label not in others], _choose_reference(comparison, others)
    return (
        f"{_name_methods(comparison, leaders)} send{'s' if len(leaders) == 1 else ''} the fewest {kind} bytes "
        f"({size_text(fewest)} per step, against {size_text(sizes[other])} for {quote_label(other)})"
    )


def _choose_reference(comparison: Comparison, others: dict[str, float]) -> str:
    """Choose the method in ``others`` to compare the winners with: the baseline if present, else the best one."""
    baseline = comparison.baseline
    return baseline.label if baseline and baseline.label in others else min(others, key=others.__getitem__)


def _name_methods(comparison: Comparison, labels: Collection[str], starts_sentence: bool = False) -> str:
    if len(labels) == len(comparison.shown) > 2:
        return "All methods" if starts_sentence else "all methods"
    return join_labels([label for label in comparison.first_runs if label in labels], limit=3)


def _describe_network(name: str) -> str:
    return "" if name == OWN_NETWORK else f" at {name}"
