"""Ordering of a loss curve's points, which distinguishes a restarted run from several runs in one file."""

from __future__ import annotations

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.layouts import LLAMA_FACTORY
from simdist._src.extras.loss_logs.metric_names import is_loss
from simdist._src.extras.loss_logs.table import Integers, LossTable, Series

#: The relative difference up to which a run that starts over counts as a repetition of the same run.
_REPLAY_TOLERANCE = 0.01
#: Steps that fall back every few rows come from several writers.
_MAX_INTERLEAVED_ROWS = 3
#: The relative difference up to which two evaluations count as those of one checkpoint.
_CHECKPOINT_TOLERANCE = 1e-4


def drop_reevaluations(table: LossTable, series: Series, train: Series | None) -> Series:
    """Drop evaluations after training that are logged under its last step: of the best checkpoint, or on other data.

    Args:
        table: the source, which receives the notes.
        series: the validation losses, in the order of the file.
        train: the training losses.
    """
    trained = -1 if train is None else int(train.rows.max())
    step = series.positions[-1]
    before = np.flatnonzero((series.positions != step) | (series.rows < trained))
    first = int(before.max(initial=-1)) + 1
    if first == len(series.rows) or step < series.positions.max():
        return series
    earlier = series.losses[series.positions < step]
    is_reloaded = np.isclose(earlier, series.losses[-1], rtol=_CHECKPOINT_TOLERANCE, atol=0).any()
    kept = first + 1 if table.layout or is_reloaded else len(series.rows)
    if len(earlier) and _follows_summary(table, int(series.rows[first]), trained):
        if step in series.positions[:first] or np.isclose(earlier, series.losses[first], _CHECKPOINT_TOLERANCE).any():
            kept = first
        else:
            table.notes.append("assumed that the evaluation after training is of the last model, not of the best one")
    if kept < len(series.rows):
        table.notes.append(
            f"ignored {series.column!r} of {series.losses[-1]:.5g} after the end of training, which may be that of the "
            "best checkpoint or of other data"
        )
    return series.take(slice(kept))


def _follows_summary(table: LossTable, row: int, trained: int) -> bool:
    """Return whether the Trainer's summary of the run lies between the last training loss and ``row``."""
    for name in {"train_runtime", "train/train_runtime", "total_flos"}.intersection(table.names):
        rows, values = table.parse_losses(name)
        if ((trained <= rows) & (rows < row) & ~np.isnan(values)).any():
            return True
    if table.layout is not LLAMA_FACTORY:
        return False
    # Its summary is a row without a loss.
    return all(table.get_cells(name)[row - 1] is None for name in filter(is_loss, table.names))


def sort_points(table: LossTable, series: Series, axis: str, densest: bool) -> Series:
    """Sort points by step, keeping the last value of a repeated step.

    Args:
        table: the source, which receives the notes.
        series: points in the order of the file.
        axis: the name of the step or token column.
        densest: whether no other loss has more points. A sparser loss may repeat entirely after an ordinary restart.

    Raises:
        InputError: if the points belong to several runs.
    """
    changes = np.diff(series.positions)
    if (changes < 0).sum() > 2 * (changes > 0).sum() and series.positions[0] > series.positions[-1]:
        series = series.take(slice(None, None, -1))
    rewinds: Integers = np.flatnonzero(np.diff(series.positions) <= 0) + 1
    if not len(rewinds):
        return series
    ordered = series.take(np.argsort(series.positions, kind="stable"))
    repeats = np.flatnonzero(np.diff(ordered.positions) == 0)
    result = ordered.take(np.append(np.diff(ordered.positions) > 0, True))
    old, new = ordered.losses[repeats], ordered.losses[repeats + 1]
    finite = np.isfinite(old) & np.isfinite(new)
    old, new = old[finite], new[finite]
    mixed = None
    if (old != new).any():
        frequent = len(rewinds) > 2 and np.median(np.diff(rewinds)) <= _MAX_INTERLEAVED_ROWS
        close = np.allclose(old, new, rtol=_REPLAY_TOLERANCE, atol=0)
        if frequent and (densest or not close):
            mixed = int(rewinds[0])
        elif densest:
            mixed = _find_new_run(series, rewinds.tolist(), close)
    elif densest and len(rewinds) == 1 and not ordered.positions[repeats].any():
        # Two runs that were logged at different steps overlap, and zigzag when they are merged.
        overlap = series.positions[0] < series.positions[-1] and 1 < rewinds[0] < len(changes)
        if overlap and (result.losses[1:] > result.losses[:-1]).any():
            mixed = _find_new_run(series, rewinds.tolist(), close=False)
    if mixed is not None:
        raise InputError(
            f"{table.locate_row(series.rows[mixed])}: got {axis} {series.positions[mixed]:,} after "
            f"{series.positions[mixed - 1]:,} with other values of {series.column!r}, as from several runs, ranks or "
            "micro-batches; expected one loss per step: keep only one run, or add a column 'run' and use --loss-run"
        )
    if not len(repeats):
        table.notes.append(f"sorted {series.column!r} by {axis}; check that all rows belong to one run")
        return result
    note = (
        f"{series.column!r} repeats {len(repeats):,} of its points from {axis} {ordered.positions[repeats[0]]:,} on, "
        f"as after a restart; kept the last values, which differ by at most {np.abs(old - new).max(initial=0):.3g}"
    )
    if series.positions[-1] < result.positions[-1]:
        note += f". The points after {series.positions[-1]:,} precede the restart"
    table.notes.append(note)
    return result


def _find_new_run(series: Series, rewinds: list[int], close: bool) -> int | None:
    """Return the index at which training starts over, unless it repeats its losses closely and then gets further."""
    positions, first = series.positions, series.positions.min()
    for index in rewinds:
        interval = positions[index + 1] - positions[index] if index + 1 < len(positions) else 0
        starts_over = positions[index] <= first or (positions[index] <= interval and positions[index - 1] > interval)
        if starts_over and not (close and positions[-1] > positions[index - 1]):
            return index
    return None
