"""Conversion of a loss curve's x-axis to completed optimizer steps, and its validation against the batch size."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.columns import Selection
from simdist._src.extras.loss_logs.table import Floats, LossTable, Series

#: Published token counts are rounded, and some loggers omit each sequence's first token.
_BATCH_TOLERANCE = 0.02
#: TensorBoard stores token counts in float32.
FLOAT32_EPSILON = 2.0**-23


class Batch(NamedTuple):
    """The tokens and samples of one step over all workers, and each worker's micro-batches. None means unknown.

    ``round_steps`` is the number of steps between the replicas' synchronizations.
    """

    tokens: int | None
    samples: int | None
    accumulate: int | None
    round_steps: int | None = None


class BatchMismatchError(InputError):
    """A loss curve that was measured with another batch size than the plan's.

    Attributes:
        tokens_per_step: the curve's tokens per step. It is a mean if they vary, and an upper bound if the curve has
            tokens but no steps.
    """

    # The default lets pickle rebuild the error from its message before it restores the attribute.
    def __init__(self, message: str, tokens_per_step: int = 0) -> None:
        super().__init__(message)
        self.tokens_per_step = tokens_per_step


def find_ratio(fast: Floats, slow: Floats, exact: bool = False) -> int | None:
    """Return the whole number by which one counter advances for each count of another, or None if there is none.

    Args:
        fast, slow: the counters, of shape ``(rows,)``, with NaN where they are missing.
        exact: whether ``fast`` advances only when ``slow`` does.
    """
    both = ~np.isnan(fast + slow)
    fast = fast[both]
    slow = slow[both]
    if not slow.any():
        return None
    slope = round(np.ptp(fast) / max(1, np.ptp(slow)))
    if slope > 1 and set(slope * (slow + 1) - fast) in ({0}, {1}):  # The slow counter starts at zero.
        return slope
    # The first estimate suits a few steps, and the second counters with an offset.
    for ratio in ((fast[slow > 0] // slow[slow > 0]).min(), slope):
        spread = np.ptp(fast - ratio * slow)
        if ratio and (spread <= 2 * FLOAT32_EPSILON * fast.max() if exact else spread < ratio):
            return int(ratio)
    return None


def check_batch(selection: Selection, steps: Floats, batch: Batch, trust_steps: bool) -> None:
    """Check a table's tokens against its steps.

    Args:
        selection: a table with both columns.
        steps: each row's completed steps, or NaN.
        batch: the plan's batch, whose tokens must be known.
        trust_steps: whether to accept a varying number of tokens per step, as when padding is not counted.

    Raises:
        BatchMismatchError: if they show another batch than the plan's.
    """
    table, columns = selection.table, selection.columns
    tokens_per_step = batch.tokens
    assert tokens_per_step is not None
    tokens = table.parse_counts(columns["tokens"])
    both = ~np.isnan(steps + tokens)
    steps, last = np.unique(steps[both][::-1], return_index=True)
    tokens = tokens[both][::-1][last]
    if not tokens.any() or not steps.any() or np.allclose(tokens, steps * tokens_per_step, FLOAT32_EPSILON, atol=0):
        return
    if len(steps) == 1:
        steps, tokens = np.append(0.0, steps), np.append(0.0, tokens)
    if np.mean(np.diff(tokens) < 0) > 0.25 or tokens.min() == tokens.max():  # The column counts each batch.
        tokens = np.cumsum(tokens * np.diff(steps, prepend=0))
    # Differences allow for a counter that includes earlier training.
    steps, tokens = steps - steps[0], tokens - tokens[0]
    measured = max(1, round(float(tokens[-1] / steps[-1])))
    constant = np.allclose(tokens, steps * measured, rtol=1e-6, atol=0)
    found = (
        f"{measured:,} tokens per step{'' if constant else ' on average, but not throughout,'} in "
        f"{columns['tokens']!r} and {columns['step']!r}"
    )
    if np.abs(tokens - steps * tokens_per_step).max() <= _BATCH_TOLERANCE * tokens[-1] or (
        trust_steps and not constant
    ):
        if measured != tokens_per_step or not constant:
            table.notes.append(f"found {found}; used the steps with the plan's {tokens_per_step:,}")
        return
    hint = ""
    if selection.counts_log_calls:
        hint = f". If W&B's step counts log calls, use only the tokens: --token-column {columns['tokens']!r}"
    elif not constant:
        hint = f". If the tokens exclude padding, use only the steps: --step-column {columns['step']!r}"
    elif table.layout is None and measured * (batch.accumulate or 1) == tokens_per_step:
        hint = f". If {columns['step']!r} counts micro-batches, use the tokens: --token-column {columns['tokens']!r}"
    raise BatchMismatchError(f"{table.source}: got {found}; expected the plan's {tokens_per_step:,}{hint}", measured)


def convert_tokens(table: LossTable, series: Series, tokens_per_step: int) -> Series:
    """Convert ascending token counts to the first steps that reach them.

    Raises:
        BatchMismatchError: if several points fall within one step.
    """
    tokens = series.positions
    nearest = (tokens + tokens_per_step // 2) // tokens_per_step
    whole = (nearest * tokens_per_step == tokens) | ((nearest * tokens_per_step).astype(np.float32) == tokens)
    steps = np.where(whole, nearest, -(-tokens // tokens_per_step))
    for index in np.flatnonzero(np.diff(steps) == 0):
        closest = int(np.diff(tokens).min())
        raise BatchMismatchError(
            f"{table.locate_row(series.rows[index + 1])}: got losses at {tokens[index]:,} and {tokens[index + 1]:,} "
            f"tokens, within one step, so the curve has at most {closest:,} tokens per step; expected the plan's "
            f"{tokens_per_step:,}",
            closest,
        )
    if not whole.all():
        table.notes.append(
            f"rounded token counts up to whole steps: they are not multiples of the plan's {tokens_per_step:,} tokens "
            "per step, so check that the losses were measured with this batch size"
        )
    return series._replace(positions=steps)
