"""The ``losses`` section of plans and launches. This module does not import PyTorch."""

from __future__ import annotations

import os
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, model_validator

from simdist._src.base.settings import AbsolutePath, Coerced, PositiveInt, Settings


class LossSettings(Settings):
    """A loss curve that was measured elsewhere, which ``simdist plan`` joins with its times (docs/loss_curves.md).

    A path alone stands for ``file``. Columns with the usual names are found without settings.

    Attributes:
        file: a CSV, JSON Lines, ``trainer_state.json`` or text file, or a TensorBoard event file or folder.
        run: the run to take from a file that has several.
        column: the loss to compare. It counts as the validation loss unless its name says that it is the training loss.
        train_column: the training loss.
        step_column: the number of completed optimizer steps.
        token_column: the number of tokens trained on.
        step_scale: the optimizer steps per count of the step column, such as ``schedule.every`` if it counts rounds.
            Null means 1, but rejects a column that may count rounds.
        token_scale: the job's tokens and samples per count of their columns, such as ``mesh.replicas`` if each replica
            logs its own. Null means 1, but rejects a log of one replica that has only tokens.
        pattern: for a text log, a regular expression with the named groups ``step`` or ``tokens``, and ``val_loss``,
            ``train_loss`` or ``loss``.
        steps: the length of the run. Null means the curve's last step.
    """

    file: Annotated[Coerced[AbsolutePath], BeforeValidator(lambda x: os.fspath(x) if isinstance(x, os.PathLike) else x)]
    run: Annotated[str, Field(coerce_numbers_to_str=True)] | None = None
    column: str | None = None
    train_column: str | None = None
    step_column: str | None = None
    token_column: str | None = None
    step_scale: PositiveInt | None = None
    token_scale: PositiveInt | None = None
    pattern: str | None = None
    steps: PositiveInt | None = None

    @model_validator(mode="before")
    @classmethod
    def _expand_path(cls, value: Any) -> Any:
        return {"file": value} if isinstance(value, str | os.PathLike) else value
