"""User callbacks and experiment trackers that are invoked during a run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from simdist._src.base.errors import InputError, RunError
from simdist._src.runs.storage.recorder import STEPS_SCHEMA
from simdist._src.runs.tracking import chosen

if TYPE_CHECKING:
    from torch import Tensor

#: Return value of ``on_step``: True to stop the run, a dict of extra ``steps.parquet`` columns, or a pair of both.
OnStepResult: TypeAlias = "bool | Mapping[str, float] | tuple[bool, Mapping[str, float]] | None"
#: Callback that receives one row of ``steps.parquet``.
OnStep: TypeAlias = "Callable[[dict[str, Any]], OnStepResult]"


@dataclass(frozen=True)
class RunCallbacks:
    """The user's callbacks and the experiment trackers of a training run. They do not affect the computed values.

    Attributes:
        on_step: called with each step's metrics. It may return True to stop the run, or a dict of metrics to add.
        on_end: called with the final model's state dict, or with the reason why the schedule gives none.
        track: names of the trackers that receive every step's metrics (see :mod:`simdist.tracking`).
        on_accepted: called once after the first step, when the settings have passed all validation.
        publish: called with the run folder after each checkpoint and at the end, even if the run fails.
        display_name: returns the name to print for the run folder, such as the URL that it is uploaded to.
        timeline: whether a synchronous run writes ``trace.json``, which a replay of its recording can also give.
    """

    on_step: OnStep | None = None
    on_end: Callable[[dict[str, Tensor] | InputError], None] | None = None
    track: str | Sequence[str] = ()
    on_accepted: Callable[[], None] = lambda: None
    publish: Callable[[Path], None] = lambda folder: None
    display_name: Callable[[Path], str] = str
    timeline: bool = True

    def __post_init__(self) -> None:
        """Raise InputError if ``track`` names an unusable experiment tracker, or if ``on_step`` is not callable."""
        chosen(self.track)
        if self.on_step is not None and not callable(self.on_step):
            raise InputError(f"on_step: got {self.on_step!r}; expected a function that takes a row of steps.parquet")

    def call_on_step(self, row: Mapping[str, Any]) -> tuple[bool, dict[str, float]]:
        """Call the user's ``on_step`` with one step's metrics; return (whether to stop the run, extra metrics to log).

        Raises:
            RunError: if the callback raises or returns an invalid value.
        """
        try:
            result: Any = None if self.on_step is None else self.on_step(dict(row))
        except Exception as error:  # user code can raise anything
            raise RunError(f"on_step raised {type(error).__name__} after step {row['step']}: {error}") from error
        stop, columns = result if isinstance(result, tuple) and len(result) == 2 else (result, {})
        if isinstance(stop, Mapping):
            stop, columns = False, stop
        try:
            if stop not in (None, True, False):
                raise TypeError
            metrics = {str(name): float(value) for name, value in columns.items()}
        except AttributeError, TypeError, ValueError:
            raise RunError(
                f"on_step: got {result!r} after step {row['step']}; expected True to stop the run, a dict of metrics "
                f"such as {{'norm': 0.5}}, a pair of both, or None"
            ) from None
        if reserved := sorted(metrics.keys() & set(STEPS_SCHEMA.names)):
            raise RunError(
                f"on_step: got the column {reserved[0]!r}, which simdist fills itself; expected another name"
            )
        return bool(stop), metrics


#: No callbacks or trackers.
NO_CALLBACKS = RunCallbacks()
