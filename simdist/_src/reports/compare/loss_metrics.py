"""Loss metrics for comparing runs: smoothed curves, final losses, the target loss, and the cost of reaching it."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import ROUND_CEILING, Context
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.training_data import describe_different_data
from simdist._src.runs.storage.labels import join_labels
from simdist._src.runs.storage.run_reader import Run, StepColumns
from simdist._src.runs.storage.schemas import Column

LossKind: TypeAlias = 'Literal["validation", "training"]'
#: :attr:`Target.rule` of a user-specified target
USER_TARGET_RULE = "set by the user"
#: likewise, of the target in a study's settings
STUDY_TARGET_RULE = "set by the study"
#: column of a run merged from token budgets: the smoothed training loss with which each budget ends
FINAL_TRAIN_LOSS = "budget_final_train_loss"
#: columns of a compared run: what each worker has yet to send, and to wait, before it holds a step's validated model
UNSENT_BYTES = "unsent_bytes"
UNSENT_SECONDS = "unsent_seconds"
#: Targets are shown with four digits. With no more than those, ``--target`` reproduces what the page shows.
_ROUND_UP = Context(prec=4, rounding=ROUND_CEILING)


class Metric(NamedTuple):
    """A validation metric in place of a loss. Its curve is the column times ``sign``, so that lower is better."""

    column: str
    sign: int = 1

    @property
    def name(self) -> str:
        return self.column.removeprefix("val_")


CurveKind: TypeAlias = "LossKind | Metric"


# --- loss curves ---------------------------------------------------------------------------------------------------


def smooth(values: Column, window: int) -> Column:
    """Return the trailing moving average over ``window`` values (fewer at the start).

    >>> smooth(np.array([4.0, 2.0, 0.0]), 2).tolist()
    [4.0, 3.0, 1.0]
    """
    # Build each window from sums of 1, 2, 4, ... values. Differences of cumulative sums would lose all precision after
    # a loss spike, and one NaN would spread to every later mean.
    total, sums, reach, length = np.zeros(len(values)), np.asarray(values, dtype=np.float64), 0, 1
    with np.errstate(over="ignore", invalid="ignore"):
        while length <= window:
            if window & length:
                total = total + _shift_right(sums, reach)
                reach += length
            sums, length = sums + _shift_right(sums, length), 2 * length
        return np.asarray(total / np.minimum(np.arange(1, len(values) + 1), window), dtype=np.float64)


def _shift_right(values: Column, by: int) -> Column:
    return np.concatenate([np.zeros(min(by, len(values))), values[: max(0, len(values) - by)]])


def smoothing_window(steps: int) -> int:
    """Return the smoothing window for the training loss: 5% of the steps, but at least 5."""
    return max(5, steps // 20)


def describe_smoothing(runs: Sequence[Run]) -> str:
    """Describe the smoothing windows of the runs' training losses, for example ``mean of 5 to 10 steps``."""
    windows = sorted({smoothing_window(len(run.steps["step"])) for run in runs})
    return f"mean of {' to '.join(map(str, dict.fromkeys((windows[0], windows[-1]))))} steps"


def choose_loss_kind(runs: Sequence[Run], points: int = 2) -> LossKind:
    """Choose the loss to compare: validation, unless a script, an imported curve or a workload has too little of it.

    Unfinished and diverged runs are ignored unless all are, and so are runs without any loss.

    Args:
        points: the number of validations that a script or an imported curve needs; 1 is enough for final losses.
    """
    considered = [run for run in runs if run.finished and not run.diverged] or runs
    considered = [run for run in considered if has_loss(run, "training") or has_loss(run, "validation")] or considered
    if not all(has_loss(run, "training") for run in considered):
        points = 1
    measured = all(_count_validations(run) >= (points if _has_own_log(run) else 1) for run in considered)
    return "validation" if measured else "training"


def _count_validations(run: Run) -> int:
    return int(np.isfinite(run.steps["val_loss"]).sum())


def _has_own_log(run: Run) -> bool:
    """Return whether the user's script or file, and not ``evaluation.every``, determines when a run has a loss."""
    return bool(run.launched or run.imported) and not run.budgets


def has_replica_drift(run: Run) -> bool:
    """Return whether a run's replicas were seen to hold different parameters."""
    return "replica_drift" in run.steps and bool((run.steps["replica_drift"] > 0).any())


def describe_unfit_curves(runs: Sequence[Run], kind: LossKind) -> str:
    """Return why the runs' curves cannot show which model reaches a loss first, or an empty string if they can."""
    ended = [run for run in runs if run.finished and not run.diverged]
    if len(runs) < 2:
        return ""
    if kind == "training":
        # Each replica may fit its own data, however poor their mean is.
        apart = join_labels(dict.fromkeys(run.label for run in ended if has_replica_drift(run)), limit=3)
        return apart and f"not all runs have a validation loss, and the replicas of {apart} differ"
    single = (run for run in ended if _count_validations(run) == 1 < len(run.steps["step"]))
    late = join_labels(dict.fromkeys(run.label for run in single if not (_has_own_log(run) or run.budgets)), limit=3)
    return late and f"only the last step of {late} was validated (evaluation.every)"


def has_loss(run: Run, kind: LossKind) -> bool:
    """Return whether a run recorded this loss at any step. A launched script need not report one."""
    column = "val_loss" if kind == "validation" else "train_loss"
    return column in run.steps and not np.isnan(run.steps[column]).all()


def lacks_loss(run: Run, kind: LossKind) -> bool:
    """Return whether a run is a plan, or a launched script without such a loss, which is not a failure to learn."""
    return (run.launched or run.summary.get("engine") == "plan") and not has_loss(run, kind)


def loss_curve(steps: StepColumns, kind: CurveKind) -> tuple[Any, Column]:
    """Return the validation or smoothed training loss as two 1-D arrays: ``steps.parquet`` row indices and losses.

    Steps without a loss are left out of the curve and of its means.
    """
    return _get_curve(steps, kind)[:2]


class _Curve(NamedTuple):
    """A loss curve: its rows in ``steps.parquet``, its losses, and the negative of their running minimum."""

    rows: Any
    losses: Column
    progress: Column


#: The curves of long runs, by the identity of the column, which a run shares with its retimings.
_curves: dict[tuple[int, LossKind], _Curve] = {}
_CACHED_STEPS = 10_000


def _get_curve(steps: StepColumns, kind: CurveKind) -> _Curve:
    if isinstance(kind, Metric):
        values = kind.sign * steps.get(kind.column, np.zeros(0))
        rows = np.flatnonzero(np.isfinite(values))
        return _Curve(rows, values[rows], _track_progress(values[rows]))
    name = "val_loss" if kind == "validation" else FINAL_TRAIN_LOSS if FINAL_TRAIN_LOSS in steps else "train_loss"
    column = steps[name]
    if (key := (id(column), kind)) in _curves:
        return _curves[key]
    if name != "train_loss":
        rows = np.flatnonzero(np.isfinite(column))
        losses = column[rows]
    else:
        logged, window = ~np.isnan(column), smoothing_window(len(column))
        rows = np.flatnonzero(logged)
        losses = smooth(np.where(logged, column, 0.0), window)[rows] / smooth(logged.astype(np.float64), window)[rows]
    curve = _Curve(rows, losses, _track_progress(losses))
    if len(column) >= _CACHED_STEPS:
        _curves[key] = curve
        weakref.finalize(column, _curves.pop, key)
    return curve


def _track_progress(losses: Column) -> Column:
    return np.asarray(-np.fmin.accumulate(np.where(np.isnan(losses), np.inf, losses)))


def final_loss(run: Run, kind: LossKind) -> float:
    """Return the final loss of a run, or infinity (which sorts last) if it is unfinished or has no finite loss."""
    run = run.final_budget or run
    curve = loss_curve(run.steps, kind)[1]
    valid = run.finished and not run.diverged and len(curve) and math.isfinite(curve[-1])
    return float(curve[-1]) if valid else math.inf


# --- reaching a target loss ----------------------------------------------------------------------------------------


def find_crossings(losses: Column, targets: Column) -> Column:
    """Return the fractional index at which ``losses`` first reaches each target, or infinity if it never does.

    The loss is interpolated linearly between points. The result has shape [targets].

    >>> find_crossings(np.array([4.0, 2.0, 3.0]), np.array([5.0, 3.0, 1.0])).tolist()
    [0.0, 0.5, inf]
    """
    return _find_crossings(losses, _track_progress(losses), targets)


def _find_crossings(losses: Column, progress: Column, targets: Column) -> Column:
    at = np.searchsorted(progress, -np.asarray(targets), side="left")
    after, before = np.minimum(at, len(losses) - 1), np.maximum(at - 1, 0)
    with np.errstate(invalid="ignore", divide="ignore"):
        share = (losses[before] - targets) / (losses[before] - losses[after])
    exact = (at == 0) | ~np.isfinite(losses[before])
    return np.where(at == len(losses), np.inf, np.where(exact, at, at - 1 + share))


def value_at_targets(steps: StepColumns, x: Column, targets: Column, kind: CurveKind) -> Column:
    """Return the value of ``x`` at the point where the loss first reaches each of ``targets``; infinity if never.

    ``x`` holds one value per step, such as cumulative seconds or bytes, and is interpolated linearly. The result is
    only an upper bound where :func:`measure_overshoot` is positive.
    """
    rows, losses, progress = _get_curve(steps, kind)
    if not len(rows) or not len(targets):
        return np.full(len(targets), np.inf)
    places = _find_crossings(losses, progress, targets)
    near = np.unique(np.fmin([np.floor(places), np.ceil(places)], len(rows) - 1)).astype(int)
    return np.where(np.isinf(places), np.inf, np.interp(places, near, x[rows[near]]))


def measure_overshoot(steps: StepColumns, targets: Any, kind: CurveKind) -> Column:
    """Return the logarithm of the factor by which a cost to each target may exceed the truth, in their shape.

    It is zero unless the curve's first point is already below the target, which any step until then may have reached.

    >>> measure_overshoot({"val_loss": np.array([np.nan, 3.0, 2.0])}, np.array([4.0, 3.0]), "validation").tolist()
    [0.693..., 0.0]
    """
    rows, losses = loss_curve(steps, kind)
    if not len(rows):
        return np.zeros(np.shape(targets))
    # Costs are interpolated between steps, so even that of the first step is a bound.
    return np.asarray(math.log(max(rows[0] + 1, 2)) * (losses[0] < targets))


def read_paid_seconds(steps: StepColumns, kind: CurveKind) -> Column:
    """Return the simulated seconds at which a worker can hold the model that has each step's loss: [steps]."""
    seconds = steps["simulated_seconds"]
    return seconds + steps[UNSENT_SECONDS] if UNSENT_SECONDS in steps and kind != "training" else seconds


def read_paid_bytes(steps: StepColumns, kind: CurveKind) -> Column:
    """Return the bytes that a worker has sent by the times of :func:`read_paid_seconds`: [steps]."""
    return sent_per_worker(steps) + (0.0 if kind == "training" else steps.get(UNSENT_BYTES, 0.0))


def time_to_loss(steps: StepColumns, target: float, kind: CurveKind = "validation") -> float | None:
    """Return the simulated seconds at which the loss first reaches ``target``, or None if it never does."""
    return _value_at_target(steps, read_paid_seconds(steps, kind), target, kind)


def bytes_to_loss(steps: StepColumns, target: float, kind: CurveKind = "validation") -> float | None:
    """Return the bytes one worker has sent when the loss first reaches ``target``, or None if it never does."""
    return _value_at_target(steps, read_paid_bytes(steps, kind), target, kind)


def _value_at_target(steps: StepColumns, x: Column, target: float, kind: CurveKind) -> float | None:
    value = float(value_at_targets(steps, x, np.array([target]), kind)[0])
    return value if math.isfinite(value) else None


def sent_per_worker(steps: StepColumns) -> Column:
    """Return the cumulative bytes sent per worker at each step."""
    return np.asarray(np.cumsum(steps["sent_bytes_per_worker"]), dtype=np.float64)


# --- choosing the target loss --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Target:
    """The loss at which runs are compared by time and bytes.

    Attributes:
        loss: the target value; NaN if there is no target.
        kind: whether it is a validation or training loss.
        rule: a phrase that explains how the target was chosen, or why there is none.
        metric: the metric whose curve must reach ``loss``, if any. ``kind`` is then only the loss that figures show.
    """

    loss: float
    kind: LossKind
    rule: str
    metric: Metric | None = None

    @property
    def curve(self) -> CurveKind:
        """The curve that must fall to ``loss``."""
        return self.metric or self.kind

    @property
    def value(self) -> float:
        """The target in the unit of its loss or metric."""
        return self.loss * self.metric.sign if self.metric else self.loss

    @property
    def quantity(self) -> str:
        """The name of the metric, or ``loss``."""
        return self.metric.name if self.metric else "loss"

    @property
    def goal(self) -> str:
        """The target as a phrase, such as ``validation loss 2.5``."""
        return f"{'validation' if self.metric else self.kind} {self.quantity} {self.text}"

    @property
    def plain_loss(self) -> float | None:
        """The target if it is a loss, and otherwise None."""
        return self.loss if self.exists and not self.metric else None

    @property
    def exists(self) -> bool:
        return math.isfinite(self.loss)

    @property
    def by_hand(self) -> bool:
        return self.rule in (USER_TARGET_RULE, STUDY_TARGET_RULE)

    @property
    def text(self) -> str:
        """The value formatted to four significant digits."""
        return f"{self.value:.4g}"

    def is_passed_early(self, steps: StepColumns) -> bool:
        """Return whether a curve starts beyond the target, so that its costs are only upper bounds."""
        return bool(measure_overshoot(steps, self.loss, self.curve))

    def find_value(self, steps: StepColumns, x: Column) -> float:
        """Return :func:`value_at_targets` for this target alone."""
        return float(value_at_targets(steps, x, np.array([self.loss]), self.curve)[0])


def round_target_up(loss: float) -> float:
    """Return the nearest target that has four digits and is no harder than ``loss``."""
    return float(_ROUND_UP.create_decimal(repr(loss)))


def choose_target(runs: Sequence[Run], loss: float | None = None, baseline: Sequence[Run] = ()) -> Target:
    """Choose the target loss for comparing runs: the baseline's final loss, or without one the highest of all.

    Unfinished runs are excluded, as are runs whose loss did not improve, which would make the target trivial. Runs on
    different data have no target, nor have those for which :func:`describe_unfit_curves` has a reason.

    Args:
        loss: a user-specified target to use instead.
        baseline: the baseline's run for each seed. The highest of their losses counts, so that each seed reaches it.

    Raises:
        InputError: if ``loss`` is not finite.
    """
    kind = choose_loss_kind(runs)
    if loss is not None and not math.isfinite(loss):
        raise InputError(f"--target: got {loss}; expected a loss")
    if unfit := describe_unfit_curves(runs, kind):
        return Target(math.nan, kind, unfit)
    if loss is not None:
        return Target(loss, kind, USER_TARGET_RULE)
    if mixed := describe_different_data(runs):
        return Target(math.nan, kind, f"the runs were trained on {mixed}")
    ended = [run for run in runs if run.finished and math.isfinite(final_loss(run, kind))]
    if not ended:
        why = "the runs recorded no loss" if any(run.finished for run in runs) else "no run finished"
        diverged = any(run.finished and run.diverged for run in runs)
        return Target(math.nan, kind, "training diverged" if diverged else why)
    curves = {run: loss_curve(run.steps, kind)[1] for run in ended}
    learned = [run for run, losses in curves.items() if len(losses) == 1 or losses[-1] < losses[0]] or ended
    reference = [run for run in learned if run in baseline]
    worst = max(reference or learned, key=lambda run: final_loss(run, kind))
    final = "final validation loss" if kind == "validation" else f"final training loss ({describe_smoothing([worst])})"
    if reference:
        which = f"highest {final}" if len(reference) > 1 else final
        return Target(final_loss(worst, kind), kind, f"the baseline's {which} ({worst.label})")
    rule = f"the highest {final} among these runs ({worst.label}), so every run reaches it"
    if len(runs) == 1:
        rule = f"the run's {final}"
    if len(learned) < len(ended):
        rule += "; runs whose loss did not improve are excluded"
    if any(lacks_loss(run, kind) for run in runs):
        rule += "; runs without this loss are excluded"
    if len(ended) < sum(not lacks_loss(run, kind) for run in runs):
        rule += "; unfinished runs are excluded"
    return Target(final_loss(worst, kind), kind, rule)
