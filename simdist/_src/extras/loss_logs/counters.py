"""What a loss curve's x-axis counts, as shown by its name, the log's layout and the other counters in the file."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.axes import Batch, BatchMismatchError, convert_tokens, find_ratio
from simdist._src.extras.loss_logs.columns import ColumnOptions, Selection, get_metric
from simdist._src.extras.loss_logs.layouts import LITGPT
from simdist._src.extras.loss_logs.metric_names import (
    counts_micro_batches,
    counts_samples,
    is_step_counter,
    rank_step,
    split_words,
)
from simdist._src.extras.loss_logs.offsets import Counter, align_counter, list_counters
from simdist._src.extras.loss_logs.table import Floats, LossTable, Series

#: The tags of DeepSpeed's monitor and of Megatron.
_TAG_UNIT = re.compile(r"train samples (train|eval) loss|(loss( validation)? vs tokens|vs samples)( value)?$")


class Axis(NamedTuple):
    """The position of each row of a table.

    Attributes:
        column: the column that the positions come from.
        positions: shape ``(rows,)``, NaN where missing. A micro-batch within a step has a fractional position.
        origin: a phrase for the user, if the positions are known to be completed optimizer steps.
        decision: a clause for the user on whether the column counts from zero, or an empty string.
        matches: the other columns that advance in proportion to it.
    """

    column: str
    positions: Floats
    origin: str | None = None
    decision: str = ""
    matches: Sequence[str] = ()


def read_axis(selection: Selection, options: ColumnOptions, batch: Batch) -> Axis:
    """Return the x-axis, counted from one, with micro-batches converted to optimizer steps.

    Raises:
        InputError: if the file does not show which counter is the optimizer's, or how many micro-batches a step has.
    """
    table = selection.table
    column = selection.columns.get("step") or selection.columns["tokens"]
    _check_epoch_axis(selection, column)
    counter = Counter(column, table.parse_counts(column))
    axis = Axis(column, counter.counts, table.step_origin if column == "step" else None)
    losses = [name for role, name in selection.columns.items() if role in ("train", "validation")]
    if any(_find_tag_unit(selection, name) for name in losses) or "step" not in selection.columns:
        return axis
    if counts_samples(get_metric(column)):
        aligned = align_counter(selection, counter._replace(per_step=batch.samples or 1), batch)
        return Axis(column, aligned.counts, None, aligned.decision)
    if table.layout is LITGPT and "iter" in table.names:
        return _read_litgpt_axis(selection, axis, batch)
    ratio = _measure_counts_per_step(selection, counter.counts, batch)
    if counts_micro_batches(get_metric(column)):
        return _divide(selection, counter, ratio, batch)
    if ratio and 1 < ratio == batch.accumulate and not options.step_column:
        # Either the counter has micro-batches, or the plan's batch is wrong. Fabric's loops log under "iter" - 1.
        is_fabric = "iter" in table.names and set(_subtract(table.try_parse_counts("iter"), counter.counts)) == {1}
        if is_fabric and not options.token_column:
            table.notes.append(
                f"assumed that {column!r} counts micro-batches; if not, {selection.columns['tokens']!r} contradicts "
                "the plan's batch"
            )
        if options.token_column or is_fabric:
            return _divide(selection, counter, ratio, batch)
    if faster := _compare_counters(selection, axis, options, is_confirmed=ratio == 1):
        aligned = align_counter(selection, faster, batch)
        steps = aligned.counts / faster.per_step
        # The selected counter may be the index of the step in progress.
        lags = _subtract(np.where(steps % 1 == 0, steps, np.nan), counter.counts)
        steps = np.where(np.isnan(steps), counter.counts + (set(lags) == {1}), steps)
        return Axis(column, steps, f"{faster.name!r} at {faster.per_step:,} per {column!r}", aligned.decision)
    if axis.origin is not None:
        return axis
    aligned = align_counter(selection, counter, batch)
    return Axis(column, aligned.counts, None, aligned.decision, aligned.matches)


def _check_epoch_axis(selection: Selection, column: str) -> None:
    """Reject an axis of epochs, unless each can be one step, as in full-batch training."""
    table = selection.table
    if {"epoch", "epochs"}.isdisjoint(split_words(get_metric(column))):
        return
    epochs = table.try_parse_counts(column)
    steps = [name for name in list_counters(selection) if is_step_counter(get_metric(name))]
    finer = [name for name in steps if len(set(_subtract(table.try_parse_counts(name), epochs))) > 1]
    if finer or (table.layout and not steps) or np.isnan(epochs).all():
        remedy = f"--step-column {finer[0]!r}" if finer else "a file with steps or tokens, such as trainer_state.json"
        raise InputError(
            f"{table.source}: got {column!r} as the axis, which counts epochs, not steps; expected {remedy}"
        )
    table.notes.append(f"assumed that {column!r} counts optimizer steps, although it is named as epochs")


def _subtract(first: Floats, second: Floats) -> Floats:
    """Return the differences of two counters in the rows that have both."""
    return (first - second)[~np.isnan(first + second)]


def _measure_counts_per_step(selection: Selection, counts: Floats, batch: Batch) -> int | None:
    """Return how far a counter advances while the tokens advance by the plan's batch, if that is a whole number."""
    if "tokens" not in selection.columns or batch.tokens is None:
        return None
    tokens = find_ratio(selection.table.parse_counts(selection.columns["tokens"]), counts, exact=True)
    return batch.tokens // tokens if tokens and batch.tokens % tokens == 0 else None


def _divide(selection: Selection, counter: Counter, measured: int | None, batch: Batch) -> Axis:
    """Convert a counter of micro-batches, of which a step has ``measured``, or else as many as in the plan."""
    table = selection.table
    name = counter.name
    ratio = measured or batch.accumulate
    if ratio is None:
        raise InputError(
            f"{table.source}: got {name!r}, which counts micro-batches; expected a log with optimizer steps, or one "
            "with tokens and --set launch.tokens_per_step=N"
        )
    if measured is None:
        table.notes.append(
            f"{name!r} counts micro-batches; assumed the plan's {ratio} per step, which --set accumulate changes"
        )
    aligned = align_counter(selection, counter._replace(per_step=ratio), batch)
    return Axis(name, aligned.counts / ratio, f"{name!r} at {ratio:,} micro-batches per step", aligned.decision)


def _read_litgpt_axis(selection: Selection, axis: Axis, batch: Batch) -> Axis:
    """Convert LitGPT's ``iter``. Only its printed log, event files and W&B runs also have the optimizer's ``step``."""
    table = selection.table
    counts = table.parse_counts("iter")
    if table.step_origin is not None:
        trained = table.parse_losses("train_loss")[0]
        ratio = find_ratio(counts[trained], table.parse_counts("step")[trained])
        return _divide(selection, Counter("iter", counts), ratio, batch) if ratio else axis
    ratios = {x: find_ratio(counts, table.try_parse_counts(x)) for x in table.names if rank_step(x) is not None}
    ratio = max(filter(None, ratios.values()), default=1)
    # The CSV logger overwrites the step with its own x-axis, which pretraining counts from zero.
    own = next((name for name in ("trainer/global_step", "step") if ratios.get(name) == 1), None)
    measured = ratio if ratio > 1 or own != "step" or "metrics/step" in ratios else None
    measured = measured or _find_update_interval(table, counts) or _measure_counts_per_step(selection, counts, batch)
    if own is not None:
        logged = table.parse_counts(own)
        is_final = np.isnan(counts[-1])
        counts = logged + np.nanmax(counts - logged)
        if is_final:  # The final evaluation is logged without an offset, or without a position.
            counts[-1] = np.nanmax([*counts[:-1], logged[-1]])
    return _divide(selection, Counter("iter", counts), measured, batch)


def _find_update_interval(table: LossTable, counts: Floats) -> int | None:
    """Return the micro-batches between changes of the learning rate, if it is also logged between them."""
    if "learning_rate" not in table.names:
        return None
    rows, rates = table.parse_losses("learning_rate")
    logged = np.nan_to_num(counts[rows]).astype(np.int64)
    changed = logged[1:][np.diff(rates) != 0]
    interval = int(np.gcd.reduce(changed))
    return interval if len(changed) > 1 and interval > np.gcd.reduce(logged) else None


def _compare_counters(selection: Selection, axis: Axis, options: ColumnOptions, is_confirmed: bool) -> Counter | None:
    """Check the axis against the other counters, and return one of micro-batches if it places more rows."""
    table = selection.table
    for name in list_counters(selection):
        if name == axis.column or not is_step_counter(get_metric(name)):
            continue
        other = table.try_parse_counts(name)
        both = ~np.isnan(other + axis.positions)
        steps = len(np.unique(axis.positions[both]))
        counts = len(np.unique(other[both]))
        if min(steps, counts) < 3:
            continue
        if (ratio := find_ratio(other, axis.positions) or 1) > 1:
            if counts > steps or (np.isnan(axis.positions) & ~np.isnan(other)).any():
                return Counter(name, other, ratio)
        elif (ratio := find_ratio(axis.positions, other) or 1) > 1:
            found = f"{axis.column!r} advances by {ratio:,} for each {name!r}, as if it counted micro-batches"
            if not (options.step_column or is_confirmed or rank_step(get_metric(axis.column)) == 0):
                raise InputError(
                    f"{table.source}: got two counters: {found}; expected the optimizer's as --step-column {name!r} "
                    f"or --step-column {axis.column!r}"
                )
            table.notes.append(f"{found}; if it does, use --step-column {name!r}")
    return None


def _find_tag_unit(selection: Selection, column: str) -> str | None:
    """Return the words of a loss's tag that say it is logged against samples or tokens, if it has any."""
    table = selection.table
    if split_words(get_metric(selection.columns.get("step", ""))) != ["step"]:
        return None
    # A tracker calls every x-axis a step, so the unit is in the tag, which a download has in its file name.
    tag = get_metric(column) if len(table.names) > 3 else f"{PurePath(table.source).stem} {column}"
    match = _TAG_UNIT.search(" ".join(split_words(tag)))
    return match[0] if match else None


def convert_unit(selection: Selection, series: Series, batch: Batch, trust_batch: bool) -> tuple[Series, str] | None:
    """Convert a loss that is logged against samples or tokens; return None if its axis counts neither.

    Args:
        series: points in ascending order.
        trust_batch: whether to use the plan's samples per step even if the points suggest a multiple.

    Returns:
        The points by completed steps, and a phrase that describes the conversion.
    """
    table = selection.table
    axis = selection.columns.get("step") or selection.columns["tokens"]
    unit = _find_tag_unit(selection, series.column)
    if "step" not in selection.columns or (unit and "tokens" in unit):
        if batch.tokens is None:
            raise InputError(
                f"{table.source}: got only tokens ({axis!r}); expected --step-column, or the script's global batch as "
                "--set launch.tokens_per_step=N"
            )
        return convert_tokens(table, series, batch.tokens), f"{axis!r} at {batch.tokens:,} tokens per step"
    if not (unit or counts_samples(get_metric(axis))):
        return None
    spacing = int(np.gcd.reduce(series.positions))
    # DeepSpeed's monitor logs the training loss in every step.
    is_dense = unit == "train samples train loss" and len(series.rows) > 2
    size = batch.samples or (spacing if is_dense else None)
    found = f"{table.source}: got {series.column!r} against samples, in multiples of {spacing:,}"
    if size is None:
        raise InputError(f"{found}; expected a loss against steps or tokens, since the script's batch is unknown")
    if spacing % size or (is_dense and spacing != size and not trust_batch):
        hint = "" if spacing % size else f". If only some steps were logged, confirm the axis with --step-column {axis}"
        tokens = (batch.tokens or 0) * spacing // size
        raise BatchMismatchError(f"{found}; expected the plan's {size:,} samples per step{hint}", tokens)
    if spacing != size:
        table.notes.append(f"{axis!r} counts samples; assumed the plan's {size:,} per step")
    # Without a pipeline, DeepSpeed logs before it counts the step's samples.
    offset = int(is_dense and series.positions[0] == 0)
    return series._replace(positions=series.positions // size + offset), f"{axis!r} at {size:,} samples per step"


def review_steps(selection: Selection, axis: Axis, batch: Batch) -> None:
    """Check the samples in a file without tokens against the plan, and add a note if nothing confirms a vague axis.

    Raises:
        BatchMismatchError: if the samples per step are not the plan's.
    """
    table = selection.table
    for name in (name for name in list_counters(selection) if counts_samples(get_metric(name))):
        samples = table.try_parse_counts(name)
        both = np.flatnonzero(~np.isnan(samples + axis.positions))
        advances = np.sign(np.diff(axis.positions[both]))
        is_cumulative = advances.any() and (np.sign(np.diff(samples[both])) == advances).all()
        if batch.samples and is_cumulative:
            size = np.ptp(samples[both]) / np.ptp(axis.positions[both])
            if not np.isclose(size, batch.samples, rtol=0.02):
                hint = f". If {axis.column!r} counts micro-batches, name it 'micro_step'" if axis.origin is None else ""
                raise BatchMismatchError(
                    f"{table.source}: got {size:,.6g} samples per step in {name!r}; expected the plan's "
                    f"{batch.samples:,}{hint}",
                    round((batch.tokens or 0) * size / batch.samples),
                )
            return
    words = set(split_words(get_metric(axis.column)))
    if axis.origin is None and (batch.accumulate or 1) > 1 and words & {"iter", "iteration", "batch", "batches"}:
        table.notes.append(
            f"assumed that {axis.column!r} counts optimizer steps; if it counts micro-batches, name it 'micro_step'"
        )
