"""Import of loss curves that were measured outside simdist."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.machine.gc_control import disable_full_gc
from simdist._src.extras.loss_logs.axes import Batch, BatchMismatchError, check_batch
from simdist._src.extras.loss_logs.columns import ColumnOptions, Selection, get_metric, select_columns
from simdist._src.extras.loss_logs.counters import Axis, convert_unit, read_axis, review_steps
from simdist._src.extras.loss_logs.local_steps import advise_scales, check_unambiguous, divide_batch
from simdist._src.extras.loss_logs.metric_names import is_perplexity
from simdist._src.extras.loss_logs.readers import read_loss_table
from simdist._src.extras.loss_logs.restarts import drop_reevaluations, sort_points
from simdist._src.extras.loss_logs.table import Floats, LossTable, Series, format_label, format_names
from simdist._src.extras.loss_logs.tensorboard_reader import find_event_files, is_event_source, read_event_files

__all__ = ["BatchMismatchError", "LossCurve", "read_loss_curve"]


@dataclass(frozen=True)
class LossCurve:
    """The losses of one run, by the number of completed optimizer steps, ascending and at least 1.

    Attributes:
        train: the training losses. NaN and infinity mark divergence.
        validation: the validation losses. At most one of the two is empty.
        name: the name of the file or folder.
        sha256: the hash of the file, or of a folder's event files in order.
        columns: the source column of each role in use: ``train``, ``validation``, ``step`` and ``tokens``.
        run: the selected run, if the source names its runs.
        notes: messages about assumptions and ignored data, each starting with ``name``.
        reading: sentences on how the file was read: its layout, axis, columns, end points and omissions.
    """

    train: dict[int, float]
    validation: dict[int, float]
    name: str
    sha256: str
    columns: dict[str, str]
    run: str | None = None
    notes: tuple[str, ...] = ()
    reading: tuple[str, ...] = ()

    def describe_source(self) -> dict[str, Any]:
        """Return the entry ``imported_losses`` of ``summary.json``."""
        return {
            "file": self.name,
            "sha256": self.sha256,
            "run": self.run,
            "columns": self.columns,
            "reading": list(self.reading),
        }


def read_loss_curve(
    path: str | Path,
    tokens_per_step: int | None,
    *,
    samples_per_step: int | None = None,
    accumulate: int | None = None,
    round_steps: int | None = None,
    run: str | None = None,
    column: str | None = None,
    train_column: str | None = None,
    step_column: str | None = None,
    token_column: str | None = None,
    step_scale: int | None = None,
    token_scale: int | None = None,
    pattern: str | None = None,
) -> LossCurve:
    """Read a loss curve from CSV, JSON, JSON Lines, Parquet, TensorBoard events or a text log.

    Args:
        path: a file, or a folder of event files.
        tokens_per_step: the global batch size in tokens, or None if it is unknown, as for a launched script.
        samples_per_step: the global batch size in samples, if it is known.
        accumulate: each worker's micro-batches per step, if they are known.
        round_steps: the steps between the replicas' synchronizations, if they are known.
        run: the run to read, if the source has several.
        column: the loss to compare by. If it is named as a training loss, no validation loss is read.
        train_column: the training loss.
        step_column: the optimizer step.
        token_column: the cumulative number of tokens.
        step_scale: the optimizer steps per count of the step column.
        token_scale: the job's tokens and samples per count of their columns.
        pattern: for a text log, a regular expression with a group named ``step`` or ``tokens`` and groups named
            ``loss``, ``train_loss`` or ``val_loss``, or with two unnamed groups for the step and the loss.

    Raises:
        BatchMismatchError: if the curve's tokens contradict ``tokens_per_step``.
        InputError: if the source is unreadable or ambiguous, or has no losses.
    """
    path = Path(path).expanduser()
    options = ColumnOptions(run, column, train_column, step_column, token_column, step_scale, token_scale)
    batch = Batch(tokens_per_step, samples_per_step, accumulate, round_steps)
    try:
        with disable_full_gc():
            return _read_curve(path, divide_batch(batch, token_scale or 1), options, pattern)
    except BatchMismatchError as error:
        raise advise_scales(error, batch, options) from None
    except OSError as error:
        raise InputError(
            f"got --losses {str(path)!r}, which cannot be read ({error.strerror}); expected a readable file"
        ) from error


def _read_curve(path: Path, batch: Batch, options: ColumnOptions, pattern: str | None) -> LossCurve:
    files = [path]
    if pattern is None and is_event_source(path):
        files, run = find_event_files(path, options.run)
        table = replace(read_event_files(files, str(path)), run=run)
        options = replace(options, run=None) if path.is_dir() else options
    else:
        table = read_loss_table(path, pattern, [name for name in (options.step_column, options.token_column) if name])
    digest = hashlib.sha256()
    for file in files:
        digest.update(file.read_bytes())
    name, sha256 = path.absolute().name, digest.hexdigest()
    if batch.tokens is not None and batch.tokens < 1:
        raise InputError(f"got {batch.tokens!r} tokens per step; expected at least 1")
    if not table.names:
        raise InputError(f"{table.source}: got no rows; expected at least one step with a loss")
    selection = select_columns(table, options)
    table, columns = selection.table, selection.columns
    losses = {}
    curves, origin = _read_steps(selection, batch, options)
    for role, series in curves.items():
        if series.positions[0] == 0:
            table.notes.append("ignored step 0, the loss before training")
        trained = series.take(series.positions > 0)
        if len(trained.rows):
            losses[role] = dict(zip(trained.positions.tolist(), trained.losses.tolist(), strict=True))
        if len(diverged := trained.positions[~np.isfinite(trained.losses)]):
            table.notes.append(f"{series.column!r} is not finite at step {diverged[0]:,}, which counts as divergence")
    given = {"train": options.train_column, "validation": options.column}
    empty = [role for role in given if role in columns and role not in losses]
    if not losses or any(given[role] for role in empty):
        names = format_names(columns[role] for role in empty)
        raise InputError(f"{table.source}: got no loss after step 0 in {names}; expected at least one")
    columns = {role: column for role, column in columns.items() if role not in empty}
    notes = tuple(f"{name}: {note}" for note in dict.fromkeys(table.notes))
    reading = _describe_reading(selection, curves, origin)
    return LossCurve(
        losses.get("train", {}), losses.get("validation", {}), name, sha256, columns, table.run, notes, reading
    )


def _describe_reading(selection: Selection, curves: dict[str, Series], origin: str) -> tuple[str, ...]:
    table = selection.table
    sentences = [f"Read {f'as a {table.layout.name} log, ' if table.layout else ''}with steps from {origin}."]
    unused = np.zeros(table.length, bool)
    # A printed log has these columns if a pattern also matches lines of other kinds.
    for name in {"test_loss", "best_loss"}.intersection(table.names):
        unused |= np.array([bool(format_label(cell)) for cell in table.get_cells(name)])
    for series in curves.values():
        rows, losses = table.parse_losses(series.column)
        unused[rows[~np.isnan(losses)]] = True
    for role, series in curves.items():
        kept = series.take(series.positions > 0)
        unused[kept.rows] = False
        if count := len(kept.rows):
            ends = dict.fromkeys(f"{kept.losses[index]:.5g} at step {kept.positions[index]:,}" for index in (0, -1))
            title = "Training" if role == "train" else "Validation"
            points = f"{count:,} points" if count > 1 else "1 point"
            sentences.append(f"{title} loss {series.column!r}: {' to '.join(ends)} ({points}).")
    places = [f"line {number}" for number in table.unread_lines[-1:]]
    places += [PurePath(table.locate_row(row)).name.rpartition(", ")[2] for row in np.flatnonzero(unused)[-1:]]
    example = f", as in {places[0]}" if places else ""
    sentences.append(f"Lines with a loss that were left out: {len(table.unread_lines) + unused.sum():,}{example}.")
    return tuple(sentences)


def _read_steps(selection: Selection, batch: Batch, options: ColumnOptions) -> tuple[dict[str, Series], str]:
    """Return each nonempty loss by ascending completed steps, and a phrase that says where the steps come from."""
    axis = read_axis(selection, options, batch)
    check_unambiguous(selection, axis.positions, batch, options)
    if (scale := options.step_scale or 1) > 1:
        origin = f"{axis.origin or repr(axis.column)} times {scale:,}"
        axis = axis._replace(positions=np.round(axis.positions * scale, 6), origin=origin)
    curves = _read_points(selection, axis)
    origins = {}
    for role, series in curves.items():
        if converted := convert_unit(selection, series, batch, bool(options.step_column)):
            curves[role], origins[role] = converted
    if counted := [role for role in curves if role not in origins]:
        _check_steps(selection, axis, batch, options)
        origins |= dict.fromkeys(counted, axis.origin or repr(axis.column))
    origin = " and ".join(dict.fromkeys(origins.values()))
    return curves, f"{origin}; {axis.decision}" if axis.decision else origin


def _read_points(selection: Selection, axis: Axis) -> dict[str, Series]:
    """Return each nonempty loss with one point per position, in ascending order."""
    table = selection.table
    curves: dict[str, Series] = {}
    for role in ("train", "validation"):
        if role in selection.columns:
            series = _read_series(table, selection.columns[role], axis.column, axis.positions)
            series = _drop_nan_padding(table, _drop_micro_batches(series, axis), curves.get("train"))
            if len(series.rows):
                curves[role] = series if role == "train" else drop_reevaluations(table, series, curves.get("train"))
    densest = max(curves, key=lambda role: len(curves[role].rows), default=None)
    return {role: sort_points(table, series, axis.column, role == densest) for role, series in curves.items()}


def _drop_micro_batches(series: Series, axis: Axis) -> Series:
    """Keep the first of the points that were logged between two optimizer steps."""
    advances = np.diff(axis.positions[series.rows], prepend=-1) > 0
    return series.take(~(advances & (np.diff(series.positions, prepend=-1) == 0)))


def _check_steps(selection: Selection, axis: Axis, batch: Batch, options: ColumnOptions) -> None:
    """Check an axis of steps against the plan's batch."""
    tokens = selection.columns.get("tokens") if batch.tokens is not None else None
    if tokens is None:
        review_steps(selection, axis, batch)
    else:
        check_batch(selection, axis.positions, batch, bool(options.step_column and not options.token_column))
    if selection.counts_log_calls and axis.origin is None and tokens not in axis.matches:
        selection.table.notes.append(
            f"assumed that {axis.column!r} counts optimizer steps. W&B counts log calls unless wandb.log is given "
            "step=; without that, export the chart with the trainer's step or tokens as its x-axis"
        )


def _read_series(table: LossTable, column: str, axis: str, positions: Floats) -> Series:
    rows, losses = table.parse_losses(column)
    for row in rows[np.isnan(positions[rows]) & ~np.isnan(losses)]:
        raise InputError(
            f"{table.locate_row(row)}: got {column!r} without {axis!r}; expected both, or another axis from "
            "--step-column or --token-column"
        )
    if is_perplexity(get_metric(column)) and column != table.run:
        for row, value in zip(rows[losses < 1], losses[losses < 1], strict=True):
            raise InputError(f"{table.locate_row(row)}: {column}: got {value}; expected a perplexity of at least 1")
        losses = np.log(losses)
        table.notes.append(f"converted the perplexity {column!r} to a loss, its natural logarithm")
    # Rows without a position hold NaN, and are dropped as padding because they precede every loss.
    return Series(column, rows, np.nan_to_num(positions[rows]).astype(np.int64), losses)


def _drop_nan_padding(table: LossTable, series: Series, train: Series | None) -> Series:
    """Drop each NaN that stands for a missing value, and keep those that end a diverged run.

    Args:
        table: the source, which receives the notes.
        series: points in any order.
        train: the training losses, if ``series`` holds validation losses.
    """
    nan = np.isnan(series.losses)
    if not nan.any():
        return series
    logged = np.unique(series.positions[~nan])
    diverged = nan & (series.positions > logged[-1]) if len(logged) else np.zeros_like(nan)
    if len(series.rows) == table.length and diverged.any():  # Without empty cells, NaN may stand for one.
        if (nan & ~diverged).any():
            # In a padded column, NaN is a result only once the next value is due.
            diverged &= series.positions >= logged[-1] + np.diff(logged, prepend=0)[-2:].max()
        if train is not None:
            trained = train.positions[np.isfinite(train.losses)].max(initial=0)
            diverged &= series.positions > trained
    if count := int((nan & ~diverged).sum()):
        table.notes.append(f"read NaN as a missing value in {count:,} of the rows of {series.column!r}")
    return series.take(~nan | diverged)
