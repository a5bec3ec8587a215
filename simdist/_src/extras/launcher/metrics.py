"""``simdist.log``, through which a launched script reports its losses. This module does not import PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import SupportsFloat

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.step_columns import RESERVED_COLUMNS

#: Receives the metrics and whether they end the step. It is set only inside a launched rank.
sinks: list[Callable[[Mapping[str, SupportsFloat], bool], None]] = []


def log(
    loss: SupportsFloat | None = None,
    *,
    val_loss: SupportsFloat | None = None,
    end_step: bool = False,
    **metrics: SupportsFloat,
) -> None:
    """Record numbers for the current step of a script under ``simdist launch``; anywhere else, do nothing.

    A column of ``steps.parquet`` is the mean over a rank's calls in the step, and then over the ranks that made any.

    Args:
        loss: The training loss, as a number or a one-element tensor.
        val_loss: The validation loss.
        end_step: Whether this call ends the step. Steps otherwise follow the optimizer's.
        metrics: Further columns.

    Raises:
        InputError: If a metric has the name of a column that simdist fills, such as ``step``.
    """
    if reserved := sorted(RESERVED_COLUMNS & metrics.keys()):
        raise InputError(f"simdist.log: got {reserved[0]}=, a column that simdist fills; expected another name")
    given = {"train_loss": loss, "val_loss": val_loss, **metrics}
    for sink in sinks:
        sink({name: value for name, value in given.items() if value is not None}, end_step)
