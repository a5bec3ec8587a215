"""Losses as runs are compared by them: curves, final values, where a target is reached, and which target that is.

Rules that decide what is shown are stated here once, and the report repeats them in words.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import numpy as np

from simdist.errors import InputError
from simdist.results.io.run_reader import Run, Steps
from simdist.results.io.schemas import Column

LossKind: TypeAlias = 'Literal["validation", "training"]'
#: the rule of a target that a user chose
BY_HAND = "set by the user"


# --- loss against something --------------------------------------------------------------------------------------


def smooth(values: Column, window: int) -> Column:
    """Mean of the last ``window`` values (fewer at the start): what an onlooker knew then, no look ahead.

    >>> smooth(np.array([4.0, 2.0, 0.0]), 2).tolist()
    [4.0, 3.0, 1.0]
    """
    # windows are put together from sums of 1, 2, 4, ... values: a difference of running totals would lose all digits
    # after a loss that was huge for a while, and every later mean to one that was no number
    total, sums, reach, length = np.zeros(len(values)), np.asarray(values, dtype=np.float64), 0, 1
    with np.errstate(over="ignore", invalid="ignore"):
        while length <= window:
            if window & length:
                total = total + _later(sums, reach)
                reach += length
            sums, length = sums + _later(sums, length), 2 * length
        return np.asarray(total / np.minimum(np.arange(1, len(values) + 1), window), dtype=np.float64)


def _later(values: Column, by: int) -> Column:
    return np.concatenate([np.zeros(min(by, len(values))), values[: max(0, len(values) - by)]])


def smoothing_window(steps: int) -> int:
    """Training loss is averaged over a twentieth of the run, and no fewer than five steps."""
    return max(5, steps // 20)


def averaged(runs: Sequence[Run]) -> str:
    """Say over how many steps the training losses of these runs are averaged where they are drawn or compared."""
    windows = sorted({smoothing_window(len(run.steps["step"])) for run in runs})
    return f"mean of {' to '.join(map(str, dict.fromkeys((windows[0], windows[-1]))))} steps"


def loss_kind(runs: Sequence[Run], points: int = 2) -> LossKind:
    """Compare by validation loss if every run measured it at least twice, else by smoothed training loss.

    Runs that ended early do not count, as long as there are others.

    Args:
        points: how often it must have been measured: once will do where only final losses are compared.
    """
    decisive = [run for run in runs if run.finished] or runs
    measured = all(np.isfinite(run.steps["val_loss"]).sum() >= points for run in decisive)
    return "validation" if measured else "training"


def loss_curve(steps: Steps, kind: LossKind) -> tuple[Any, Column]:
    """Return (row indices [points], losses [points]) of the curve that runs are compared by."""
    if kind == "validation":
        rows = np.flatnonzero(np.isfinite(steps["val_loss"]))
        return rows, steps["val_loss"][rows]
    losses = steps["train_loss"]
    return np.arange(len(losses)), smooth(losses, smoothing_window(len(losses)))


def final_loss(run: Run, kind: LossKind) -> float:
    """Return the last loss of a run that came to its end; infinity where there is none, so that it sorts last."""
    curve = loss_curve(run.steps, kind)[1]
    return float(curve[-1]) if run.finished and len(curve) and math.isfinite(curve[-1]) else math.inf


# --- where a loss is reached -------------------------------------------------------------------------------------


def places_of(losses: Column, targets: Column) -> Column:
    """Return where [targets] a curve first reaches each target, in points of the curve; infinity: it never does.

    Between two points the loss is taken as linear in what it is drawn over.

    >>> places_of(np.array([4.0, 2.0, 3.0]), np.array([5.0, 3.0, 1.0])).tolist()
    [0.0, 0.5, inf]
    """
    lowest = np.fmin.accumulate(np.where(np.isnan(losses), np.inf, losses))
    at = np.searchsorted(-lowest, -np.asarray(targets), side="left")
    after, before = np.minimum(at, len(losses) - 1), np.maximum(at - 1, 0)
    with np.errstate(invalid="ignore", divide="ignore"):
        share = (losses[before] - targets) / (losses[before] - losses[after])
    exact = (at == 0) | ~np.isfinite(losses[before])
    return np.where(at == len(losses), np.inf, np.where(exact, at, at - 1 + share))


def reached(steps: Steps, x: Column, targets: Column, kind: LossKind) -> Column:
    """Return the value [targets] of a column ``x`` at which the loss first reaches each target; infinity: never."""
    rows, losses = loss_curve(steps, kind)
    if not len(rows):
        return np.full(len(targets), np.inf)
    places = places_of(losses, targets)
    return np.where(np.isinf(places), np.inf, np.interp(places, np.arange(len(rows)), x[rows]))


def time_to_loss(steps: Steps, target: float, kind: LossKind = "validation") -> float | None:
    """Return the simulated seconds at which the loss first reaches ``target``, or None if it never does."""
    return _first(steps, steps["simulated_seconds"], target, kind)


def bytes_to_loss(steps: Steps, target: float, kind: LossKind = "validation") -> float | None:
    """Return the bytes one worker has sent when the loss first reaches ``target``, or None if it never does."""
    return _first(steps, sent_per_worker(steps), target, kind)


def _first(steps: Steps, x: Column, target: float, kind: LossKind) -> float | None:
    found = float(reached(steps, x, np.array([target]), kind)[0])
    return found if math.isfinite(found) else None


def sent_per_worker(steps: Steps) -> Column:
    """Cumulative bytes that one worker has sent, per step."""
    return np.asarray(np.cumsum(steps["sent_bytes_per_worker"]), dtype=np.float64)


# --- which loss --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Target:
    """The loss that every compared run is timed to (NaN: there is none), and in words by which rule it was chosen."""

    loss: float
    kind: LossKind
    rule: str

    @property
    def exists(self) -> bool:
        return math.isfinite(self.loss)

    @property
    def by_hand(self) -> bool:
        return self.rule == BY_HAND

    @property
    def text(self) -> str:
        """As people write it."""
        return f"{self.loss:.4g}"


def choose_target(runs: Sequence[Run], loss: float | None = None) -> Target:
    """Choose the highest of the runs' final losses, so that every method reaches it; ``loss`` overrides.

    A run that ended no better than it began would make the target worthless and is left out of the choice, and so is
    one that did not come to its end: its last loss is no final one.

    Raises:
        InputError: for a loss that is no finite number.
    """
    kind = loss_kind(runs)
    if loss is not None:
        if not math.isfinite(loss):
            raise InputError(f"--target: got {loss}; expected a loss")
        return Target(loss, kind, BY_HAND)
    ended = [run for run in runs if run.finished and math.isfinite(final_loss(run, kind))]
    if not ended:
        why = "the runs recorded no loss" if any(run.finished for run in runs) else "no run finished"
        return Target(math.nan, kind, why)
    learned = [run for run in ended if final_loss(run, kind) < loss_curve(run.steps, kind)[1][0]] or ended
    worst = max(learned, key=lambda run: final_loss(run, kind))
    final = "final validation loss" if kind == "validation" else f"final training loss ({averaged([worst])})"
    rule = f"the highest {final} among these runs ({worst.label}), so every run reaches it"
    if len(runs) == 1:
        rule = f"the run's {final}"
    if len(learned) < len(ended):
        rule += "; runs whose loss did not improve are excluded"
    if len(ended) < len(runs):
        rule += "; unfinished runs are excluded"
    return Target(final_loss(worst, kind), kind, rule)
