"""Checks for the logs of jobs with local steps, whose counters may count rounds, or the tokens of one replica."""

from __future__ import annotations

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.axes import Batch, BatchMismatchError
from simdist._src.extras.loss_logs.columns import ColumnOptions, Selection, get_metric
from simdist._src.extras.loss_logs.metric_names import counts_rounds, counts_samples, is_step_counter, split_words
from simdist._src.extras.loss_logs.table import Floats


def check_unambiguous(selection: Selection, positions: Floats, batch: Batch, options: ColumnOptions) -> None:
    """Raise InputError if the axis may count something else than the job's steps or tokens, and no option says what."""
    table = selection.table
    if (column := selection.columns.get("step")) is None:
        if options.step_scale not in (None, 1):
            raise InputError(f"{table.source}: got --step-scale without a column of steps; expected --step-column NAME")
        owners = [name for name in table.names if {"replica", "worker"} & {*split_words(get_metric(name))}]
        if owners and options.token_scale is None and batch.round_steps != 1:
            raise InputError(
                f"{table.source}: got only tokens, and {owners[0]!r} suggests that they may be those of one replica; "
                "expected --token-scale N if each of N replicas counts its own, or --token-scale 1"
            )
        return
    if options.step_scale is not None or batch.round_steps == 1:
        return
    name = get_metric(column) if table.step_label is None else table.step_label
    is_vague = selection.counts_log_calls or not (is_step_counter(name) or counts_samples(name))
    # Tokens are compared with the steps later.
    is_unchecked = is_vague and "tokens" not in selection.columns and batch.round_steps is not None
    if counts_rounds(name) or (is_unchecked and np.nan_to_num(positions % (batch.round_steps or 1)).any()):
        raise InputError(
            f"{table.source}: got {name or column!r} as the axis, which may count rounds and not optimizer steps; "
            f"expected --step-scale {batch.round_steps or 'N'} for rounds of that many steps, or --step-scale 1"
        )


def divide_batch(batch: Batch, scale: int) -> Batch:
    """Return the part of each step's tokens and samples that a log counts, if the job has ``scale`` times as many."""
    for unit, size in (("tokens", batch.tokens), ("samples", batch.samples)):
        if size is not None and size % scale:
            raise InputError(f"--token-scale: got {scale}; expected a divisor of the {size:,} {unit} per step")
    tokens = batch.tokens and batch.tokens // scale
    return batch._replace(tokens=tokens, samples=batch.samples and batch.samples // scale)


def advise_scales(error: BatchMismatchError, batch: Batch, options: ColumnOptions) -> BatchMismatchError:
    """Return an error about :func:`divide_batch` in the job's tokens, with the option that may explain the mismatch."""
    scale = options.token_scale or 1
    found = error.tokens_per_step * scale
    hint = f" under --token-scale {scale}" if scale > 1 else ""
    if batch.tokens and found and batch.tokens != found:
        if batch.tokens % found == 0:
            parts = scale * batch.tokens // found
            hint += f". If each replica or worker of {parts} counts its own tokens, use --token-scale {parts}"
        elif found % batch.tokens == 0 and batch.round_steps in (None, found // batch.tokens):
            steps = (options.step_scale or 1) * found // batch.tokens
            hint += f". If the steps are rounds of {steps}, use --step-scale {steps}"
    return BatchMismatchError(f"{error}{hint}", found)
