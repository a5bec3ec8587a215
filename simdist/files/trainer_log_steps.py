"""The steps of the lines that Hugging Face's Trainer prints, which give only a rounded epoch."""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from simdist.errors import InputError
from simdist.files.loss_table import Floats

_OWN_STEP = re.compile(r"'(?:global_)?step': '?(\d+)")
#: The training bar has no description, unlike those that load data and weights.
_PROGRESS_BAR = re.compile(r" *\d+%\|[^|]*\| *(\d+)/(\d+) \[")


def find_trainer_steps(
    lines: Sequence[str], rows: Mapping[int, Mapping[str, str]], source: str
) -> tuple[list[int], str]:
    """Return the step of each row, and a phrase that names the evidence.

    Args:
        lines: the log.
        rows: the values found in it, by line number from 1.

    Raises:
        InputError: if nothing in the log gives steps that agree with the epochs.
    """
    own = [int(match[1]) for number in rows if (match := _OWN_STEP.search(lines[number - 1]))]
    if len(own) == len(rows):
        return own, "'step'"
    epochs = np.array([float(row["epoch"]) for row in rows.values()])
    kinds = np.array([next(iter(row)) for row in rows.values()])
    bars = _find_training_bars(lines, min(rows))
    if epochs[-1] > 0:
        for steps in _read_bars(bars, list(rows)):
            if _fits_epochs(steps, epochs, kinds, steps[-1] / epochs[-1]):
                return steps.astype(int).tolist(), "the progress bar"
        text = "\n".join(lines)
        finished = "train_runtime" in kinds
        total = _find_count(text, "Total optimization steps") if not bars else bars[max(bars)]
        for per_epoch in _list_epoch_lengths(text, total / epochs[-1] if finished else 0):
            steps = _space_evenly(epochs, kinds, per_epoch, total if finished else 0)
            if _fits_epochs(steps, epochs, kinds, per_epoch):
                return steps.astype(int).tolist(), f"'epoch' at {per_epoch:,.0f} steps each"
    raise InputError(
        f"{source}: got the Trainer's printed log, whose epochs do not determine the steps of one run; expected "
        "--losses with the trainer_state.json of its output folder or last checkpoint"
    )


def _find_training_bars(lines: Sequence[str], first_row: int) -> dict[int, int]:
    """Return the training bar's count by line number. Unlike the others, it is drawn before and after the first row."""
    by_total: dict[str, dict[int, int]] = {}
    for number, line in enumerate(lines, start=1):
        if match := _PROGRESS_BAR.match(line):
            by_total.setdefault(match[2], {})[number] = int(match[1])
    return next((bars for bars in by_total.values() if max(bars) >= first_row), {})


def _read_bars(bars: Mapping[int, int], numbers: Sequence[int]) -> Iterator[Floats]:
    """Yield each row's count from the next bar, which tqdm redraws after printing, and from the previous one."""
    if bars:
        drawn = list(bars)
        counts = np.array(list(bars.values()), float)
        following = np.array([bisect_right(drawn, number) for number in numbers])
        for indices in (following, following - 1):
            yield counts[indices.clip(0, len(counts) - 1)]


def _find_count(text: str, label: str) -> int:
    match = re.search(rf"{label}[^=\n]*= (\d[\d,]*)", text)
    return int(match[1].replace(",", "")) if match else 0


def _list_epoch_lengths(text: str, measured: float) -> list[float]:
    """Return the possible steps per epoch. Versions differ in whether an epoch's last, partial batch is a step."""
    header = text.partition("Running training")[2]
    batch = _find_count(header, "Total train batch size")
    batches = _find_count(header, "Num examples") / batch if batch else 0
    return [length for length in (measured, math.ceil(batches), batches) if length]


def _space_evenly(epochs: Floats, kinds: NDArray[np.str_], per_epoch: float, total: int) -> Floats:
    """Return steps at a fixed interval for each loss, except for evaluations at the end of a run of ``total`` steps."""
    steps = np.where(epochs > 0, float(total), 0.0)
    for kind in ("train_loss", "val_loss"):
        periodic = kinds == kind
        if kind == "val_loss":
            periodic &= (epochs > 0) & ((epochs < epochs[-1]) | (not total))
        if count := int(periodic.sum()):
            steps[periodic] = round(per_epoch * epochs[periodic][-1] / count) * np.arange(1, count + 1)
    return steps


def _fits_epochs(steps: Floats, epochs: Floats, kinds: NDArray[np.str_], per_epoch: float) -> bool:
    """Return whether steps are proportional to epochs. A bar's are not if the lines were buffered."""
    # Epochs have two decimals or four digits, and per_epoch may come from the last one.
    rounding = 0.01 if (epochs == epochs.round(2)).all() else 0
    tolerance = 1 + per_epoch * np.maximum(rounding, 1e-3 * epochs)
    ascending = (np.diff(steps[kinds == "train_loss"], prepend=0) > 0).all()
    return bool(ascending and (np.abs(steps - per_epoch * epochs) <= tolerance).all())
