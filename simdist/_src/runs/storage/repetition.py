"""The relation between the few steps that a plan records and all steps of the run that they stand for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

T = TypeVar("T")


class Repetition(NamedTuple):
    """A cycle of recorded steps that occurs several times in a row; ``repetition`` in ``summary.json``.

    Attributes:
        after: number of recorded steps before the cycle. Recorded steps after the cycle are the run's last ones.
        period: number of steps in the cycle.
        repeats: number of times that the cycle occurs.
        sampled: whether the cycle is only a sample of steps that do not repeat exactly.
    """

    after: int = 0
    period: int = 1
    repeats: int = 1
    sampled: bool = False

    @property
    def end(self) -> int:
        """The last recorded step of the cycle."""
        return self.after + self.period

    @property
    def added_steps(self) -> int:
        """The number of the run's steps that are not recorded."""
        return self.period * (self.repeats - 1)

    def expand_items(self, items: Sequence[T]) -> list[T]:
        """Return an item for each step of the run, given one for each recorded step.

        >>> "".join(Repetition(after=1, period=2, repeats=3).expand_items("abcd"))
        'abcbcbcd'
        """
        return [*items[: self.after], *list(items[self.after : self.end]) * self.repeats, *items[self.end :]]

    def expand(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return :meth:`expand_items` of a 1-D array."""
        cycles = np.tile(values[self.after : self.end], self.repeats)
        return np.concatenate([values[: self.after], cycles, values[self.end :]])

    def expand_totals(self, totals: NDArray[np.float64]) -> NDArray[np.float64]:
        """Expand a cumulative quantity, without the rounding errors that a sum over all steps would gather.

        >>> Repetition(after=1, period=2, repeats=2).expand_totals(np.array([5.0, 6.0, 8.0, 9.0])).tolist()
        [5.0, 6.0, 8.0, 9.0, 11.0, 12.0]
        """
        offsets = np.arange(self.repeats) * (totals[self.end - 1] - (totals[self.after - 1] if self.after else 0.0))
        cycles = (offsets[:, None] + totals[self.after : self.end]).ravel()
        return np.maximum.accumulate(np.concatenate([totals[: self.after], cycles, totals[self.end :] + offsets[-1]]))

    def count_occurrences(self, step: int) -> int:
        """Return how many steps of the run a recorded step stands for."""
        return self.repeats if self.after < step <= self.end else 1

    def locate(self, steps: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the step of the run at which each of these recorded steps first occurs."""
        return np.where(steps > self.end, steps + self.added_steps, steps)


def get_repetition(summary: Mapping[str, Any]) -> Repetition:
    """Return the repetition in a validated ``summary.json``. Nothing is repeated in a trained run."""
    stored = summary.get("repetition")
    return Repetition(*(stored[name] for name in Repetition._fields)) if stored else Repetition()
