"""What a user's own functions and tools hear of a run while it goes on, and what the former may answer."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from simdist.errors import InputError, RunError
from simdist.results.io.recorder import STEPS
from simdist.tracking import chosen

if TYPE_CHECKING:
    from torch import Tensor

#: True: the run shall end here. Numbers by name: further columns of ``steps.parquet``. Both: a pair of them
Answer: TypeAlias = "bool | Mapping[str, float] | tuple[bool, Mapping[str, float]] | None"
#: takes a row of ``steps.parquet``
OnStep: TypeAlias = "Callable[[dict[str, Any]], Answer]"


@dataclass(frozen=True)
class Hooks:
    """Who hears how a run goes on. Values do not depend on them.

    Attributes:
        on_step: called after every step, before the next one begins.
        on_end: called with the parameters that the run ends with, by name.
        track: names of tools that get every row (:mod:`simdist.tracking`).
    """

    on_step: OnStep | None = None
    on_end: Callable[[dict[str, Tensor]], None] = lambda params: None
    track: str | Sequence[str] = ()

    def __post_init__(self) -> None:
        """Raise InputError for what cannot be called or used, before anything is run."""
        chosen(self.track)
        if self.on_step is not None and not callable(self.on_step):
            raise InputError(f"on_step: got {self.on_step!r}; expected a function that takes a row of steps.parquet")

    def ask(self, row: Mapping[str, Any]) -> tuple[bool, dict[str, float]]:
        """Return whether the run shall end after a step, and further columns for its row.

        Raises:
            RunError: for an answer that is none, and where the function itself fails.
        """
        try:
            answer: Any = None if self.on_step is None else self.on_step(dict(row))
        except Exception as error:  # whatever a user's function raises
            raise RunError(f"on_step raised {type(error).__name__} after step {row['step']}: {error}") from error
        ends, columns = answer if isinstance(answer, tuple) and len(answer) == 2 else (answer, {})
        if isinstance(ends, Mapping):
            ends, columns = False, ends
        try:
            if ends not in (None, True, False):
                raise TypeError
            numbers = {str(name): float(value) for name, value in columns.items()}
        except (AttributeError, TypeError, ValueError):
            raise RunError(
                f"on_step: got {answer!r} after step {row['step']}; expected True to end the run, numbers by name to "
                "record them, as in {'norm': 0.5}, a pair of both, or None"
            ) from None
        if taken := sorted(numbers.keys() & set(STEPS.names)):
            raise RunError(f"on_step: got the column {taken[0]!r}, which simdist fills itself; expected another name")
        return bool(ends), numbers


#: no functions
NOBODY = Hooks()
