"""The steps of the lines that Hugging Face's Trainer prints, which give only a rounded epoch.

A log is read only if exactly one logging interval fits all its epochs, its header, printed arguments, saved checkpoints
and last learning rate.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import chain, pairwise
from typing import NamedTuple

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.extras.loss_logs.layouts import COUNT, NUMBER
from simdist._src.extras.loss_logs.metric_names import TOTAL_SUFFIX
from simdist._src.extras.loss_logs.table import Floats, Integers
from simdist._src.extras.loss_logs.trainer_log_schedules import EpochLength, PrintedRun, list_schedules

_OWN_STEP = re.compile(rf"'((?:global_)?step(?:{TOTAL_SUFFIX})?)': ['\[ ]*({COUNT})")
#: The training bar has no description, unlike those that load data and weights.
_PROGRESS_BAR = re.compile(r" *\d+%\|[^|]*\| *(\d{1,12})/(\d+) \[")
#: tqdm clears its bar, prints a row and redraws the bar within this many lines.
_REDRAW_LINES = 4
_CHECKPOINT = re.compile(r"Saving model checkpoint to .*checkpoint-(\d{1,12})\s*$")
_HEADER = re.compile(r"Running training(?! [a-z])")
#: The prefix of the training arguments for each kind of row, and what separates an argument from its value.
_SETTINGS = {"train_loss": "logging", "val_loss": "eval"}
_ASSIGNMENT = r"['\"]?(?: ?[=:] ?| )['\"]?"
#: The number of parts into which a range of epoch lengths is split at most.
_MAX_PARTS = 32
#: The relative error up to which an evaluation may be placed by the training steps or the epoch ends.
_EVALUATION_TOLERANCE = 0.02
#: More steps than any run has.
_MAX_STEPS = 1e12


class TrainerSteps(NamedTuple):
    """The step of each row by line number, a phrase that names the evidence, and notes on assumptions."""

    steps: dict[int, int]
    origin: str
    notes: Sequence[str] = ()


def find_trainer_steps(lines: Sequence[str], rows: Mapping[int, Mapping[str, str]], source: str) -> TrainerSteps:
    """Return the steps of the rows, without the copies of a row that other nodes print.

    Args:
        lines: the log.
        rows: the values found in it, by line number from 1.

    Raises:
        InputError: unless the rows have their steps, a progress bar shows them, or only one schedule fits the epochs.
    """
    own = {number: match for number in rows if (match := _OWN_STEP.search(lines[number - 1]))}
    if len(own) == len(rows):
        steps = {number: int(re.sub(r"\D", "", match[2])) for number, match in own.items()}
        return TrainerSteps(steps, repr(own[min(own)][1]))
    rows = _drop_copies(rows)
    if not all(0 <= float(row["epoch"]) < _MAX_STEPS for row in rows.values()):
        raise _undetermined_error(source, "are not all valid")
    bars = _find_training_bars(lines, min(rows))
    run = _describe_run(lines, rows, bars)
    notes: list[str] = []
    origin = "the progress bar"
    if (found := _read_bars(bars, list(rows), run)) is None:
        found = _choose_schedule(run, source, notes)
        origin = "the logging interval that fits the rounded 'epoch'"
    return TrainerSteps(dict(zip(rows, found.tolist(), strict=True)), origin, notes)


def _drop_copies(rows: Mapping[int, Mapping[str, str]]) -> Mapping[int, Mapping[str, str]]:
    """Remove repeated rows if every training loss is repeated. A single repetition can be another step."""
    values = {number: [(name, repr(float(x))) for name, x in row.items()] for number, row in rows.items()}
    copies = {later for earlier, later in pairwise(rows) if values[earlier] == values[later]}
    is_copy = np.array([number in copies for number, row in rows.items() if "train_loss" in row], bool)
    if np.gcd.reduce(np.flatnonzero(~is_copy)) < 2 or is_copy.mean() < 0.4:
        return rows
    return {number: row for number, row in rows.items() if number not in copies}


def _find_training_bars(lines: Sequence[str], first_row: int) -> dict[int, int]:
    """Return the training bar's count by line number. Unlike the others, it is drawn before and after the first row."""
    by_total: dict[str, dict[int, int]] = {}
    for number, line in enumerate(lines, start=1):
        if match := _PROGRESS_BAR.match(line):
            by_total.setdefault(match[2], {})[number] = int(match[1])
    return next((bars for bars in by_total.values() if max(bars) >= first_row), {})


def _read_bars(bars: Mapping[int, int], numbers: Sequence[int], run: PrintedRun) -> Integers | None:
    """Return each row's count from the next bar, which tqdm redraws after printing, or else from the previous one.

    Buffered rows appear late, and a bar is not drawn in every step. The counts must therefore be proportional to the
    epochs, and be periodic, the same in both bars, or redrawn right after each training loss.
    """
    if not bars:
        return None
    drawn = list(bars)
    counts = np.array(list(bars.values()))
    indices = np.array([bisect_right(drawn, number) for number in numbers])
    following, previous = (counts[x.clip(0, len(counts) - 1)] for x in (indices, indices - 1))
    train = run.kinds == "train_loss"
    before, after = (np.array([0, *drawn, math.inf])[x][train] for x in (indices, indices + 1))
    is_redrawn = ((before > 0) & (before < np.array(numbers)[train]) & (after - before <= _REDRAW_LINES)).all()
    for steps in (following, previous):
        logged = steps[train]
        # Within an epoch, the Trainer's epoch is up to one step off proportion.
        shortest = ((steps - 1) / np.maximum(run.latest, 1 / _MAX_STEPS)).max()
        longest = ((steps + 1) / np.maximum(run.earliest, 1 / _MAX_STEPS)).min()
        if shortest > longest or (np.diff(logged, prepend=0) <= 0).any():
            continue
        periodic = logged[logged > 1]
        is_periodic = len(periodic) > 1 and (np.diff(periodic) == np.gcd.reduce(periodic)).all()
        if is_periodic or (following == previous)[train].all() or (steps is following and is_redrawn):
            return np.asarray(steps, np.int64)
    return None


def _describe_run(lines: Sequence[str], rows: Mapping[int, Mapping[str, str]], bars: Mapping[int, int]) -> PrintedRun:
    """Collect what the rows, the header, the printed arguments and the saved checkpoints state."""
    kinds = np.array([next(iter(row)) for row in rows.values()])
    epochs = np.array([float(row["epoch"]) for row in rows.values()])
    printed = [lines[number - 1] for number in rows]
    rounding = _find_rounding(epochs, is_quoted=all("'epoch': '" in line for line in printed))
    earliest = np.maximum(epochs - rounding, 0)
    latest = epochs + rounding
    text = "\n".join(lines)
    headers = [number for number, line in enumerate(lines, start=1) if _HEADER.search(line)]
    header = "\n".join(lines[headers[-1] :]) if headers else ""
    intervals = {kind: count for kind in _SETTINGS if (count := _find_interval(text, kind)) is not None}
    total = _find_count(header, "Total optimization steps")
    lengths = _list_epoch_lengths(header)
    lowest = np.zeros(len(rows))
    for end in np.flatnonzero(kinds == "train_runtime")[:1]:
        if not total and bars:
            total = bars[max(bars)]
        elif not total and intervals.get("train_loss"):  # Without the interval, an early stop would go unnoticed.
            total = _measure_total(printed[end])
        if total and not lengths and earliest[end] > 0:
            lengths = _split_lengths((total - 1) / latest[end], (total + 1) / earliest[end])
        trained = np.flatnonzero(kinds == "train_loss")
        lowest[trained[-1:]] = _bound_by_learning_rate([printed[index] for index in trained], total)
        lowest[end] = min(total, bars[max(bars)]) if bars else 0
    if len(headers) > 1 and headers[-1] > min(rows):  # The log has several runs.
        lengths = []
    highest = np.full(len(rows), total or math.inf, float)
    if headers and headers[-1] < min(rows):  # Buffering can delay a row, but cannot put it before a checkpoint.
        saved = [(n, int(match[1])) for n, line in enumerate(lines, start=1) if (match := _CHECKPOINT.search(line))]
        limits = np.array([*(step for _, step in saved), math.inf])
        highest = np.minimum(highest, limits[np.searchsorted([number for number, _ in saved], list(rows))])
    start = _find_count(header, "(?:Continuing|Resuming) training from [^\n]*global step")
    stated = set(re.findall(rf"\blogging_first_step{_ASSIGNMENT}(True|False)", text))
    first_step = [value == "True" for value in sorted(stated)] or [False, True]
    return PrintedRun(kinds, earliest, latest, lowest, highest, lengths, start, total, intervals, first_step)


def _find_rounding(epochs: Floats, is_quoted: bool) -> Floats:
    """Return each epoch's largest rounding error. Version 5 prints four digits in quotes, and others round decimals."""
    decimals = next((count for count in range(2, 8) if (epochs == epochs.round(count)).all()), 8)
    rounding = np.full(len(epochs), 0.5 * 10.0**-decimals)
    if any(float(f"{epoch:.4g}") != epoch for epoch in epochs):
        return rounding
    digits = np.array([0.5 * 10.0 ** (int(f"{epoch:e}".partition("e")[2]) - 3) if epoch else 0 for epoch in epochs])
    return digits if is_quoted else np.maximum(rounding, digits)


def _find_count(text: str, label: str) -> int:
    match = re.search(rf"{label}(?:[^=\n]*=)? (\d[\d,]{{0,15}})\b", text)
    return int(match[1].replace(",", "")) if match else 0


def _find_interval(text: str, kind: str) -> int | None:
    """Return the steps between rows that the printed arguments give, 0 for once per epoch, or None unless just one."""
    if re.search(rf"\b{_SETTINGS[kind]}(?:uation)?_strategy{_ASSIGNMENT}(?:IntervalStrategy.EPOCH|epoch)\b", text):
        return 0
    values = set(re.findall(rf"\b{_SETTINGS[kind]}_steps{_ASSIGNMENT}([1-9]\d{{0,11}})(?:\.0)?(?![.\d])", text))
    return int(values.pop()) if len(values) == 1 else None


def _bound_by_learning_rate(lines: Sequence[str], total: int) -> int:
    """Return the earliest step of a finished run's last training loss if its learning rate is about to reach zero."""
    matches = [re.search(rf"'learning_rate': '?({NUMBER})", line) for line in lines[-3:]]
    rates = [float(match[1]) for match in matches if match]
    if len(rates) < 2 or not 0 <= rates[-1] < 0.9 * rates[-2]:
        return 0
    is_linear = len(rates) == 3 and math.isclose(rates[0] - rates[1], rates[1] - rates[2], rel_tol=0.01)
    # A cosine schedule approaches zero quadratically.
    ratio = (rates[-1] / rates[-2]) ** (1 if is_linear else 0.5)
    remaining = 1.01 * total / (len(lines) - 1) * ratio / (1 - ratio)
    return total - math.floor(remaining) if remaining < 3 else 0


def _measure_total(summary: str) -> int:
    """Return the planned steps from the summary's time and speed, or 0 if their three decimals allow several."""
    values = [re.search(rf"'train_{name}': (\d+\.\d+)", summary) for name in ("runtime", "steps_per_second")]
    seconds, speed = (float(match[1]) if match else 0 for match in values)
    error = 5e-4 * (seconds + speed)
    total = math.floor(seconds * speed + error)
    return total if total == math.ceil(seconds * speed - error) else 0


def _list_epoch_lengths(header: str) -> list[tuple[EpochLength, EpochLength]]:
    """Return the epoch lengths that the header allows."""
    examples = _find_count(header, "Num examples")
    batch = _find_count(header, "Total train batch size")
    accumulate = _find_count(header, "Gradient Accumulation steps")
    if not (examples and batch):
        return []
    if not accumulate:
        return _split_lengths(examples / batch, examples / batch)
    lengths = set()
    for rounded in (math.floor, math.ceil):  # The loader may drop its last batch.
        batches = max(1, rounded(examples * accumulate / batch)) / accumulate
        # Versions drop an epoch's leftover batches, carry them into the next epoch, or make a step of them.
        lengths |= {EpochLength(max(1, steps), batches) for steps in (math.floor(batches), batches, math.ceil(batches))}
    stated = _find_count(header, "Num update steps per epoch")
    return [(length, length) for length in sorted(lengths) if stated in (0, length.steps)]


def _split_lengths(shortest: float, longest: float) -> list[tuple[EpochLength, EpochLength]]:
    """Cover a range of steps per epoch with parts that have whole bounds, and so include every version's rounding."""
    edges = np.linspace(max(1, math.floor(shortest)), math.ceil(longest), _MAX_PARTS + 1).round()
    bounds = [EpochLength(edge, edge) for edge in np.unique(edges).tolist()]
    return list(pairwise(bounds)) or [(bounds[0], bounds[0])]


def _choose_schedule(run: PrintedRun, source: str, notes: list[str]) -> Integers:
    """Return the steps of the only schedule of training losses that fits, and add a note if evaluations have several.

    An evaluation between two training losses is bounded by their steps. If that leaves little room, it is placed at
    the end of its epoch or, as in other printed logs, at the step before it.
    """
    train = run.kinds == "train_loss"
    validation = run.kinds == "val_loss"
    schedules = list_schedules(run)
    if (first := next(schedules, None)) is None:
        raise _undetermined_error(source, "do not determine the steps of one run")
    is_per_epoch = (np.floor(run.latest) >= run.earliest)[validation].all() and run.earliest[validation].any()
    lowest = highest = first.steps
    at_epoch_ends = {}
    at_logged_steps = {}
    for steps, interval in chain([first], schedules):
        lowest = np.minimum(lowest, steps)
        highest = np.maximum(highest, steps)
        for kind, rows, tolerance in (("train_loss", train, 0), ("val_loss", validation, _EVALUATION_TOLERANCE)):
            for row in np.flatnonzero(rows & (highest - lowest > tolerance * highest))[-1:]:
                found = f"allow both step {lowest[row]:,} and step {highest[row]:,} for one of its losses"
                raise _undetermined_error(source, found, kind)
        evaluated = steps[validation & (steps > 0)]
        if len(evaluated) and is_per_epoch and not (np.append(evaluated, run.total) % evaluated[0]).any():
            at_epoch_ends[evaluated.tobytes()] = steps
        if interval and ((evaluated % interval == 0) | (evaluated == run.total)).all():
            at_logged_steps[evaluated.tobytes()] = steps
    if not (error := int((highest - lowest)[validation].max(initial=0))):
        return first.steps
    if len(preferred := at_epoch_ends or at_logged_steps) != 1:
        raise _undetermined_error(source, f"leave its evaluations uncertain by {error:,} steps", "val_loss")
    notes.append(
        f"assumed that evaluations {'end an epoch' if at_epoch_ends else 'share a step with a training loss'}; the "
        f"rounded epochs leave them uncertain by up to {error:,} steps, unlike the run's trainer_state.json"
    )
    return next(iter(preferred.values()))


def _undetermined_error(source: str, problem: str, kind: str | None = None) -> InputError:
    advice = ""
    if kind:
        first = " and logging_first_step=False (or True)" if kind == "train_loss" else ""
        advice = f", or a line in the log with the run's {_SETTINGS[kind]}_steps=N{first}"
    return InputError(
        f"{source}: got the Trainer's printed log, whose rounded epochs {problem}; expected --losses with the "
        f"trainer_state.json of its output folder or last checkpoint{advice}"
    )
