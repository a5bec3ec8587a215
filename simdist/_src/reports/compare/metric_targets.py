"""Validation metrics of runs, and targets on them such as ``accuracy=0.9``."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.loss_metrics import Metric, Target, choose_target
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.step_columns import is_metric_column

_TARGET = re.compile(r"\s*(?:(?P<name>.+?)\s*(?P<relation>[<>]?=)\s*)?(?P<value>[^=%]+)(?P<percent>%?)\s*")


def list_metrics(runs: Sequence[Run]) -> list[str]:
    """Return the columns of the validation metrics that any of the runs recorded."""
    return list(dict.fromkeys(name for run in runs for name in run.steps if is_metric_column(name)))


def parse_target(text: str, runs: Sequence[Run]) -> Target:
    """Return the target ``LOSS``, ``METRIC=VALUE``, ``METRIC>=VALUE`` or ``METRIC<=VALUE``.

    Raises:
        InputError: if the text has another form, or a finished run lacks the metric.
    """
    match = _TARGET.fullmatch(text)
    try:
        value = float(match["value"]) / (100 if match["percent"] else 1) if match else math.nan
    except ValueError:
        value = math.nan
    if match is None or not math.isfinite(value) or (match["percent"] and not match["name"]):
        raise InputError(f"--target: got {text}; expected a loss, or a metric such as accuracy=0.9")
    if match["name"] is None:
        return choose_target(runs, value)
    name = match["name"].removeprefix("val_")
    column, known = f"val_{name}", list_metrics(runs)
    lacking = [run for run in runs if column not in known or (run.finished and column not in run.steps)]
    if lacking:
        others = ", ".join(Metric(column).name for column in list_metrics(lacking[:1])) or "none; see workload.metrics"
        raise InputError(
            f"--target: got {text}, but {lacking[0].label} has no metric {name!r}; expected a loss as a plain number, "
            f"or a metric that it recorded ({others})"
        )
    sign = {">=": -1, "<=": 1}.get(match["relation"]) or _infer_sign(column, runs)
    if not sign:
        raise InputError(
            f"--target: got {text}, but the runs do not show whether higher is better; expected "
            f"'{name}>={value:g}' or '{name}<={value:g}'"
        )
    target = choose_target(runs, sign * value)
    return replace(target, metric=Metric(column, sign)) if target.exists else target


def _infer_sign(column: str, runs: Sequence[Run]) -> int:
    """Return 1 if a metric falls with the validation loss in all runs, -1 if it rises, and 0 if that is unclear."""
    if column == "val_accuracy":
        return -1
    signs = set()
    for steps in (run.steps for run in runs if column in run.steps):
        pairs = np.stack([steps[column], steps["val_loss"]])
        pairs = pairs[:, np.isfinite(pairs).all(0)]
        if pairs.shape[1] > 1 and np.ptp(pairs[0]):
            signs.add(int(np.sign(np.cov(pairs)[0, 1])))
    return signs.pop() if len(signs) == 1 else 0
