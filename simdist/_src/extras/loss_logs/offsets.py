"""Whether a loss curve's counter starts at zero, as shown by the file's other counters, the plan or the logger."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import PurePath
from typing import NamedTuple

import numpy as np

from simdist._src.extras.loss_logs.axes import FLOAT32_EPSILON, Batch
from simdist._src.extras.loss_logs.columns import Selection, get_metric
from simdist._src.extras.loss_logs.layouts import split_count
from simdist._src.extras.loss_logs.metric_names import counts_samples, is_step_counter
from simdist._src.extras.loss_logs.table import Floats, Integers, LossTable

#: The shortest logging interval at which steps such as 4, 9, 14 indicate a zero-based counter.
_MIN_INTERVAL = 5


class Counter(NamedTuple):
    """A column of steps, micro-batches or samples.

    Attributes:
        counts: shape ``(rows,)``, NaN where missing.
        per_step: how far it advances in one optimizer step.
    """

    name: str
    counts: Floats
    per_step: int = 1


class Alignment(NamedTuple):
    """A counter, converted to the amount that was completed when each row was logged.

    Attributes:
        counts: shape ``(rows,)``, NaN where no counter in the row gives it.
        decision: a clause for the user, which is empty if nothing suggests that the counter starts at zero.
        matches: the other columns that advance in proportion to it.
    """

    counts: Floats
    decision: str = ""
    matches: Sequence[str] = ()


class _Match(NamedTuple):
    """A column that is proportional to a counter plus ``offset``. ``counts`` has its values in the counter's unit."""

    name: str
    offset: int
    counts: Floats
    is_copy: bool = False


def list_counters(selection: Selection) -> list[str]:
    """Return the run's columns of tokens, then those of samples, then those of steps and micro-batches."""
    table = selection.table
    metrics = {x: get_metric(x) for x in table.names if x in (get_metric(x), f"{table.run} - {get_metric(x)}")}
    names = [selection.columns["tokens"]] if "tokens" in selection.columns else []
    names += [name for name, metric in metrics.items() if counts_samples(metric)]
    # W&B's own counters count log calls.
    return names + [name for name, x in metrics.items() if is_step_counter(x) and x not in ("_step", "Step")]


def align_counter(selection: Selection, counter: Counter, batch: Batch) -> Alignment:
    """Shift a counter that starts at zero, and fill the rows that have only another counter."""
    table = selection.table
    counts = counter.counts
    train, validation = (_find_rows(selection, role, counts) for role in ("train", "validation"))
    rows = train if len(train) else validation
    if not len(rows):
        return Alignment(counts)
    others = [name for name in list_counters(selection) if name != counter.name]
    matches = [match for name in others if (match := _match_counter(selection, name, counter, rows, batch))]
    starts_at_zero = bool((counts[train] == 0).any())
    logged = np.unique(counts[max(train, validation, key=len)]).astype(np.int64)
    is_lightning = _is_lightning(table, counter.name, logged)
    evidence = [match for match in matches if not match.is_copy]
    if is_lightning:  # Its scripts often compute other counters from the zero-based one.
        evidence = [x for x in evidence if x.offset or (batch.tokens and x.name == selection.columns.get("tokens"))]
    if evidence:
        match = _choose_match(table, evidence, expect_offset=starts_at_zero or _find_interval(logged) > 1)
        offset = match.offset
        reason = f"as {match.name!r} shows"
    else:
        reason = "as in Lightning" if is_lightning else _explain_spacing(logged, counter.per_step)
        if starts_at_zero and not reason:
            reason = _explain_first_loss(table, counter, train, others)
        offset = int(bool(reason))
    completed = counts + offset
    if not is_lightning:
        exempt = _find_one_based_rows(counts, rows, np.setdiff1d(validation, rows))
        completed[exempt] = counts[exempt]
    for match in reversed(matches):
        theirs = match.counts - match.offset + offset
        decided = np.isnan(counts) | (theirs == counts) | (theirs == counts + offset)
        completed = np.where(decided & ~np.isnan(theirs), theirs, completed)
    decision = ""
    if offset:
        table.notes.append(f"added {offset:,} to {counter.name!r}, which counts from zero")
        kept = np.count_nonzero(completed[validation] == counts[validation])
        exception = f", except in {kept:,} of the validation rows" if kept else ""
        decision = f"{counter.name!r} counts from zero, {reason}, so {offset:,} was added{exception}"
    elif starts_at_zero or (evidence and _explain_spacing(logged, counter.per_step)):
        decision = f"{counter.name!r} counts completed training, {reason or 'since no other counter shows otherwise'}"
    return Alignment(completed, decision, [match.name for match in matches])


def _find_rows(selection: Selection, role: str, counts: Floats) -> Integers:
    """Return the rows that have both a count and the loss of a role."""
    if role not in selection.columns:
        return np.zeros(0, np.int64)
    rows, losses = selection.table.parse_losses(selection.columns[role])
    return rows[~np.isnan(losses + counts[rows])]


def _match_counter(selection: Selection, name: str, counter: Counter, rows: Integers, batch: Batch) -> _Match | None:
    """Compare a counter with the column ``name`` in ``rows``; return None unless they are proportional.

    Either may be an index from zero. The counter may also be logged before its step is added to it.
    """
    values = selection.table.try_parse_counts(name)
    rows = rows[~np.isnan(values[rows])]
    ours = counter.counts[rows]
    theirs = values[rows]
    if not theirs.any():
        return None
    if np.array_equal(ours, theirs):
        return _Match(name, 0, values, is_copy=True)
    size = batch.samples if counts_samples(get_metric(name)) else None
    size = batch.tokens if name == selection.columns.get("tokens") else size
    # One row suffices if the plan gives the ratio.
    ratios: list[float | None] = [size / counter.per_step] if size else []
    ratios += [None] if np.ptp(ours) else []
    tolerance = 2 * FLOAT32_EPSILON if theirs.max() * FLOAT32_EPSILON > 2 else 1e-12
    for ratio, shift in product(ratios, (0, 1)):
        slopes = {x: ratio or (theirs.max() + shift) / (ours.max() + x) for x in (0, 1, counter.per_step)}
        offsets = [x for x in slopes if np.allclose(theirs + shift, slopes[x] * (ours + x), rtol=tolerance, atol=0)]
        if len(offsets) == 1:
            return _Match(name, offsets[0], np.rint((values + shift) / slopes[offsets[0]]))
    return None


def _choose_match(table: LossTable, matches: Sequence[_Match], expect_offset: bool) -> _Match:
    """Return the first match with the expected kind of offset, or else the first, and note any that contradicts it."""
    chosen = min(matches, key=lambda match: bool(match.offset) != expect_offset)
    for match in matches:
        if match.offset != chosen.offset:
            table.notes.append(f"{chosen.name!r} and {match.name!r} differ in where they start; used {chosen.name!r}")
    return chosen


def _find_interval(logged: Integers) -> int:
    """Return n if ascending counts are n - 1, 2n - 1 and so on, possibly with gaps, and otherwise 0."""
    interval = int(np.gcd.reduce(logged + 1))
    return interval if len(logged) > 1 and interval == np.diff(logged).min() else 0


def _is_lightning(table: LossTable, name: str, logged: Integers) -> bool:
    """Return whether a counter is Lightning's, which logs before it counts the step."""
    if get_metric(name) == "trainer/global_step" or "hp_metric" in table.names:
        return True
    is_csv_logger = name == "step" and "epoch" in table.names and PurePath(table.source).name == "metrics.csv"
    return is_csv_logger and (logged[:2].tolist() == [0, 1] or _find_interval(logged) > 1)


def _explain_spacing(logged: Integers, per_step: int) -> str:
    """Return why ascending counts show a zero-based counter, or an empty string if they do not."""
    if per_step > 1 and not ((logged + 1) % per_step).any():
        return "as the size of a step shows"
    return "as the logging interval shows" if len(logged) > 2 and _find_interval(logged) >= _MIN_INTERVAL else ""


def _explain_first_loss(table: LossTable, counter: Counter, train: Integers, others: Sequence[str]) -> str:
    """Return why the training loss at count 0 belongs to the first step, or an empty string if nothing shows that."""
    counts = counter.counts[train]
    if (counts % counter.per_step).any() and not counts_samples(get_metric(counter.name)):
        return "as its first micro-batch shows"
    if counter.name in table.names:
        last = split_count(str(table.get_cells(counter.name)[train[-1]]))
        if last and last[0] + 1 == last[1]:
            return "as its total shows"
    for name in others:  # The tokens of a step vary if padding is not counted.
        values = table.try_parse_counts(name)[train]
        is_cumulative = counts[0] == 0 < counts[-1] and (np.diff(values) > 0).all()
        if is_cumulative and not is_step_counter(get_metric(name)) and 0 < values[0] < 2 * np.ptp(values) / counts[-1]:
            return f"as {name!r} shows"
    return ""


def _find_one_based_rows(counts: Floats, train: Integers, validation: Integers) -> Integers:
    """Return the evaluations that were logged after the counter advanced, as at the start of the next step."""
    previous = np.append(-1, counts[train])[np.searchsorted(train, validation)]
    logged = counts[validation].astype(np.int64)
    is_ahead = logged == previous + 1
    if _find_interval(np.unique(logged[logged > 0])) > 1:
        is_ahead &= logged == 0
    elif not is_ahead.all():  # A few are ahead by chance, except before and after training.
        is_ahead &= (logged == 0) | (validation > train[-1])
    return np.compress(is_ahead, validation)
