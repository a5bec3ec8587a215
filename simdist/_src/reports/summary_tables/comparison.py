"""Comparison tables: unequal conditions, the best method by criterion, results by method, and tuning trials."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.comparison_data import OWN_NETWORK
from simdist._src.reports.compare.confidence_intervals import Interval, mean_interval
from simdist._src.reports.compare.loss_metrics import Target, describe_smoothing, final_loss, read_paid_bytes
from simdist._src.reports.compare.methods import Method
from simdist._src.reports.compare.missed_targets import find_near_misses
from simdist._src.reports.compare.traffic import accumulate_slow_link_bytes
from simdist._src.reports.compare.uncertainty import decide_readings
from simdist._src.reports.compare.verdict import RESOLUTION, Verdict, describe_tie_cost
from simdist._src.reports.summary_tables.base import (
    RATIO_SCALES,
    SECOND_SCALES,
    SIZE_SCALES,
    TIME_SCALES,
    Cell,
    Table,
    build_quantity_cell,
    geomean_cell,
    mean_cell,
)
from simdist._src.reports.summary_tables.privacy import add_epsilon_column
from simdist._src.runs.storage.grouping import format_hyperparameters
from simdist._src.runs.storage.labels import join_labels, rate_label
from simdist._src.runs.storage.tuning_file import TuningRecord

Row = list[Cell | str]
STEP_NOTE = "The step time of a script is the mean over whole periods of its traffic, without its setup and teardown."


def describe_one_site(comparison: Comparison) -> str:
    """Return a sentence, without its period, on the time to the target without the slow links; empty if unknown."""
    if (alone := comparison.one_site) is None:
        return ""
    cell = geomean_cell(mean_interval([math.log(alone.seconds)]), TIME_SCALES)
    seconds = mark_upper_bound(comparison, alone.label, cell).text
    rates = comparison.timings.common
    name = join_labels([alone.method, *alone.rivals], "or", 3)
    text = f"{name} on one site alone reaches the target in {seconds}, so distributing {_describe_gain(comparison)}"
    missed = [label for label, seeds in comparison.log_times.items() if any(x[0] == math.inf for x in seeds.values())]
    if missed and alone.pays_from != rates[0]:
        text += f" (not counting {join_labels(missed, limit=2)}, which might reach it with more steps)"
    return text


def _describe_gain(comparison: Comparison) -> str:
    """Say at which of the simulated bandwidths a method that uses the slow links beats one site alone."""
    sending = [label for label, run in comparison.first_runs.items() if run.bottleneck_bytes_per_step != 0]
    race = comparison.race.select({*sending, *comparison.race.one_site})
    is_range = len(race.rates) > 1
    last = next((span for span in reversed(race.ranges) if span.one_site), None)
    if last is None:
        return f"pays {'already ' * is_range}at {rate_label(race.rates[0])}"
    if last is not race.ranges[-1]:
        return f"pays {'' if comparison.upper_bounds else 'only '}from {last.end_text}"
    return f"{'gains nothing clear' if last.is_tie else 'does not pay'} {'up to' if is_range else 'at'} {last.end_text}"


def build_condition_table(comparison: Comparison) -> Table:
    """Return a row per unequal quantity and method; empty if the methods are compared alike."""
    rows = [
        [difference.condition.name, quantity, label, value]
        for difference in comparison.data.differences
        for quantity, by_label in difference.values.items()
        for label, value in by_label.items()
    ]
    note = "\n".join(difference.state_remedy() for difference in comparison.data.differences)
    header = ["condition", "quantity", "method", "value"]
    return Table("conditions", "Conditions that differ between the methods", header, rows, note)


def winners_table(comparison: Comparison) -> Table:
    """Return the best choice, its lead and its significance for each criterion; empty if there is only one choice."""
    rows: list[Row] = []
    for question, verdict, value, better in _criteria(comparison):
        if len(comparison.shown) > 1 or verdict.runner_up:
            significance = _describe_significance(comparison, verdict, is_ratio=bool(better))
            rows.append([question, verdict.leaders[0], value, _lead_cell(verdict, value, better), significance])
    header = ["question", "ahead", "value", "lead over the next", "decided"]
    return Table("winners", "Best method by criterion", header, rows)


def _criteria(comparison: Comparison) -> Iterator[tuple[Cell | str, Verdict, Cell, str]]:
    """Yield (criterion, ranking, best value, word) for each row of the table of best methods.

    The word, such as "faster", describes a lead that is a ratio; it is empty if the lead is a difference.
    """
    if verdict := comparison.data.final_loss_verdict:
        losses = comparison.data.final_losses[verdict.leaders[0]]
        kind = comparison.final_kind
        criterion = Cell(f"lowest final {kind} loss", exported=f"least {kind} loss at the end")
        yield criterion, verdict, mean_cell(mean_interval([*losses.values()])), ""
    if not comparison.target.exists:
        return
    low_target = comparison.low_target
    for compared in (comparison, *([replace(comparison, target=low_target)] if low_target else [])):
        for at, place in enumerate(compared.data.panel_networks):
            if verdict := compared.decide_on(place):
                by_seed = compared.log_times.get(verdict.leaders[0])
                logs = [logs[at] for logs in by_seed.values()] if by_seed else compared.one_site_log_times
                where = "each under its own network" if place == OWN_NETWORK else f"at {place}"
                value = mark_upper_bound(compared, verdict.leaders[0], geomean_cell(mean_interval(logs), TIME_SCALES))
                yield f"first to {_goal(compared.target)}, {where}", verdict, value, "faster"
    goal = _goal(comparison.target)
    total = Cell(f"fewest total bytes per worker to {goal}", exported=f"fewest bytes to {goal}")
    counts = [(total, comparison.read_bytes(lambda run: read_paid_bytes(run.steps, comparison.target.curve)))]
    if comparison.data.uses_slow_links:
        counts.insert(0, (Cell(f"fewest slow-link bytes to {goal}"), comparison.read_bytes(accumulate_slow_link_bytes)))
    for criterion, sent in counts:
        rated = {
            method.label: sent[method.label]
            for method in comparison.shown
            if not method.lacks_loss(comparison.target.kind)
        }
        if rated and (verdict := decide_readings(rated).at()):
            best = sent[verdict.leaders[0]]
            value = geomean_cell(mean_interval([*best.by_seed.values()]), SIZE_SCALES)
            yield criterion, verdict, mark_upper_bound(comparison, verdict.leaders[0], value), "fewer"


def _goal(target: Target) -> str:
    return target.goal.removeprefix("validation ")


def _lead_cell(verdict: Verdict, value: Cell, better: str) -> Cell:
    second = verdict.runner_up
    if not second or math.isinf(verdict.lead):
        return Cell("no other method sends zero bytes" if value.value == 0 else "no other method reaches it")
    lead = Interval(verdict.lead, verdict.half_width or math.nan, 1)
    if verdict.lead_bound == "?":
        return Cell(f"not measured against {second}")
    if better:
        cell = geomean_cell(lead, RATIO_SCALES).mark_bound(verdict.lead_bound)
        text = (
            f"within {RESOLUTION:.1%} of {second}"
            if verdict.lead < RESOLUTION and not cell.bound
            else f"{cell.text} {better} than {second}"
        )
    else:
        cell = mean_cell(lead)
        text = f"{cell.text} below {second}"
    return replace(cell, text=text if verdict.lead else f"tied with {second}")


def _describe_significance(comparison: Comparison, verdict: Verdict, is_ratio: bool) -> str:
    if verdict.is_decided:
        # The interval covers the seeds, but not the chance that other hyperparameters are better.
        seeds = min(len(method.runs) for method in comparison.shown)
        return f"yes, {'' if comparison.data.well_tuned else 'for these settings, '}{seeds} seed{'s' * (seeds > 1)}"
    clauses = []
    if verdict.is_tie:
        cost = describe_tie_cost(verdict.regret, len(verdict.leaders)) if is_ratio else f"within {verdict.regret:.2g}"
        clauses.append(f"a tie with {join_labels(verdict.leaders[1:], limit=3)} ({cost})")
    if verdict.undecided:
        clauses.append(f"{join_labels(verdict.undecided, 'or', 3)} may be better with more steps")
    if verdict.behind:
        clauses.append(f"ahead of {join_labels(verdict.behind, limit=3)}")
    return f"no, {'; '.join(clauses)}"


# --- results by method ---------------------------------------------------------------------------------------------


def method_table(comparison: Comparison) -> Table:
    """Return a table with a row for each plotted method: final losses, bytes, and times to the target loss."""
    target = comparison.target
    places = list(comparison.data.panel_networks)
    tuned = any(len(method.settings) > 1 for method in comparison.shown)
    # if the target uses a different kind of loss than the final values, add a column for that kind
    curves = target.kind != comparison.final_kind
    header = ["method", *(["setting"] if tuned else []), "seeds", f"final {comparison.final_kind} loss"]
    header += [f"final {target.kind} loss ({describe_smoothing(comparison.shown_runs)})"] if curves else []
    header += [*(f"{kind} bytes per step" for kind in comparison.data.traffic), "sent per worker and step"]
    if target.exists:
        header += [f"time to {target.text}, {place}" for place in places]
        header += [f"slow-link bytes to {target.text}"] if comparison.data.uses_slow_links else []
        header += [f"sent per worker to {target.text}"]
        columns = [accumulate_slow_link_bytes] if comparison.data.uses_slow_links else []
        log_bytes = [*map(comparison.read_bytes, columns)]
        log_bytes.append(comparison.read_bytes(lambda run: read_paid_bytes(run.steps, target.curve)))
    rows: list[Row] = []
    for method in comparison.shown:
        best = method.settings[0]
        row: Row = [method.label, *([best.label or "–"] if tuned else []), _seeds_cell(method)]
        row.append(mean_cell(mean_interval([*best.losses.values()])))
        if curves:
            row.append(mean_cell(mean_interval([final_loss(run, target.kind) for run in method.runs if run.finished])))
        row += [build_quantity_cell(sizes[method.label], SIZE_SCALES) for sizes in comparison.data.traffic.values()]
        sent = method.mean("sent_bytes_per_worker_per_step").mean
        row.append(build_quantity_cell(sent, SIZE_SCALES))
        if target.exists:
            logs = comparison.log_times[method.label].values()
            row += [
                to_target_cell(method, target, [seed_logs[at] for seed_logs in logs], TIME_SCALES)
                for at in range(len(places))
            ]
            sizes = ([*readings[method.label].by_seed.values()] for readings in log_bytes)
            row += [to_target_cell(method, target, by_seed, SIZE_SCALES) for by_seed in sizes]
        rows.append(row)
    return add_epsilon_column(Table("methods", "Methods", header, rows), [method.runs for method in comparison.shown])


def _seeds_cell(method: Method) -> Cell:
    count, ended = len(method.runs), sum(run.finished or run.diverged for run in method.runs)
    return Cell(f"{count}" if ended == count else f"{ended} of {count} ended", count)


def mark_upper_bound(comparison: Comparison, label: str, cell: Cell) -> Cell:
    """Return the cell of a choice's cost to the target, as an upper bound if it is one."""
    return cell.mark_bound("≤" if label in comparison.upper_bounds else "")


def to_target_cell(method: Method, target: Target, logs: Sequence[float], units: Sequence[tuple[float, str]]) -> Cell:
    """Return a table cell with the geometric mean, over seeds, of the time or bytes to reach the target loss.

    If some seeds never reach it, the cell shows how many do. If one starts below it, the mean is an upper bound.

    Args:
        logs: the log of the time or bytes to the target, per seed; infinity if never reached.
    """
    reached_count = sum(value < math.inf for value in logs)  # minus infinity: reached at no cost
    if reached_count == len(logs):
        cell = replace(geomean_cell(mean_interval(logs), units), units=tuple(units))
        return cell.mark_bound("≤" if method.starts_below(target) else "")
    if method.lacks_loss(method.settings[0].kind):
        return Cell("–")
    if reached_count:
        return Cell(f"{reached_count} of {len(logs)} seeds reach it")
    return Cell("never" if all(run.finished or run.diverged for run in method.runs) else "not so far")


def mark_near_misses(table: Table, comparison: Comparison) -> Table:
    """Show a near miss as its distance from the target instead of as ``never``, which JSON and CSV keep."""
    misses = find_near_misses(comparison)

    def mark(label: Cell | str, cell: Cell | str) -> Cell | str:
        if label in misses and isinstance(cell, Cell) and cell.text.startswith("never"):
            return replace(cell, text=cell.text.replace("never", misses[str(label)].text, 1), exported=cell.text)
        return cell

    return replace(table, rows=[[mark(row[0], cell) for cell in row] for row in table.rows])


def time_tables(comparison: Comparison) -> list[Table]:
    """Return two tables of simulated time by method and bandwidth: to reach the target loss, and for the whole run."""
    rates, target = comparison.timings.common, comparison.target
    under = [comparison.timings.at_bandwidth(rate) for rate in rates]
    header, reached, whole = ["method", *map(rate_label, rates)], list[Row](), list[Row]()
    if rates and target.exists:
        logs = {label: np.stack([*seeds.values()], axis=-1) for label, seeds in comparison.network_log_times.items()}
        for method in comparison.shown:
            cells = (to_target_cell(method, target, by_seed, TIME_SCALES) for by_seed in logs[method.label].tolist())
            reached.append([method.label, *cells])
        if alone := comparison.one_site:
            interval = mean_interval(comparison.one_site_log_times)
            cell = replace(geomean_cell(interval, TIME_SCALES), units=TIME_SCALES)
            reached.append([alone.label, *[mark_upper_bound(comparison, alone.label, cell)] * len(rates)])
    for method in comparison.shown if rates else ():
        ends = [
            [float(table[run]["simulated_seconds"][run.final_row]) for run in method.averaged_runs] for table in under
        ]
        whole.append(
            [method.label, *(build_quantity_cell(mean, SECOND_SCALES) for mean in map(statistics.fmean, ends))]
        )
    return [
        Table("times", f"Simulated time to {target.goal}", header, reached, target=target.goal),
        Table("whole_runs", "Simulated time of whole runs", header, whole),
    ]


def step_time_table(comparison: Comparison) -> Table:
    """Return a table of the time per step by method and network; empty unless a launched script is among the runs."""
    times = comparison.data.step_seconds if comparison.has_scripts else {}
    rows: list[Row] = [
        [method.label, *(build_quantity_cell(by_label[method.label], SECOND_SCALES) for by_label in times.values())]
        for method in (comparison.shown if times else ())
    ]
    return Table("step_times", "Simulated time per step", ["method", *times], rows, STEP_NOTE if times else "")


# --- tuning --------------------------------------------------------------------------------------------------------


def setting_table(comparison: Comparison) -> Table:
    """Tabulate the hyperparameter settings, best first, of each method that has several."""
    chosen = Cell("chosen", exported="stands for it")
    rows: list[Row] = [
        [method.label, setting.label or "–", Cell(str(len(setting.runs)), len(setting.runs)),
         mean_cell(mean_interval([*setting.losses.values()])), chosen if setting is method.settings[0] else ""]
        for method in comparison.methods
        for setting in method.settings
        if len(method.settings) > 1
    ]  # fmt: skip
    header = ["method", "setting", "seeds", f"final {comparison.final_kind} loss", ""]
    return Table("settings", "Settings tried", header, rows)


def tuning_table(tuning: TuningRecord) -> Table:
    """Tabulate the tuning trials from which a study chose its hyperparameters."""
    rows: list[Row] = []
    tied = [id(trial) for tuned in tuning.data.methods.values() for trial in tuned.tied_trials]
    for label, trial, chosen, loss in tuning.rows():
        seeds = ", ".join(map(str, trial.seeds))
        value = Cell(f"{loss:.4g}", loss) if math.isfinite(loss) else Cell(trial.status.replace("done", "–"))
        remark = "chosen" if chosen else "may be as good" if id(trial) in tied else ""
        rows.append([label, format_hyperparameters(trial.changes) or "unchanged", seeds, value, remark])
    header = ["method", "trial", "seeds", tuning.data.metric.replace("_", " "), ""]
    notes = []
    if tuning.grid_edges:
        notes.append(f"Not bracketed, so a better value may lie outside the grid: {'; '.join(tuning.grid_edges)}.")
    if tied:
        notes.append("May be as good: the chosen setting's lead is within one standard deviation across seeds.")
    return Table("tuning", "Tuning trials", header, rows, " ".join(notes))
