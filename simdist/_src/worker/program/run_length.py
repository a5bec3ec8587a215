"""``FollowsProgress``, which gives an optimizer the length of its run."""

from __future__ import annotations

from typing import Self, SupportsFloat

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Settings


class FollowsProgress(Settings):
    """Mixin for an optimizer that changes with the run's progress, as in ``class Mine(FollowsProgress, OrthDion)``.

    A plan then covers the whole run. A run cannot be resumed with other ``steps``, or branch off a longer one.
    """

    _run_length: int | None = None

    @property
    def run_length(self) -> int:
        """The number of steps of the run."""
        if self._run_length is None:
            raise InputError(
                f"got {type(self).__name__}, which follows a run's progress, outside a scenario's optimizer; expected "
                "it there, or the result of its with_run_length(steps)"
            )
        return self._run_length

    def progress(self, step: SupportsFloat) -> float:
        """Return the fraction of the run that is done after ``step`` steps, from 0 to 1."""
        return min(1.0, float(step) / self.run_length)

    def with_run_length(self, steps: int) -> Self:
        """Return a copy for a run of so many steps. A scenario does this itself, unlike a script of your own."""
        copy = self.model_copy()
        copy._run_length = steps
        return copy


def set_run_length[S: Settings](method: S, steps: int) -> S:
    """Return ``method`` with the run's length given to it and to the methods among its settings, where they need it."""
    inner = {key: set_run_length(value, steps) for key, value in method if follows_progress(value)}
    method = method.model_copy(update=inner) if inner else method
    return method.with_run_length(steps) if isinstance(method, FollowsProgress) else method


def follows_progress(method: object) -> bool:
    """Return whether ``method``, or one among its settings such as an auxiliary optimizer, needs the run's length."""
    if not isinstance(method, Settings):
        return False
    return isinstance(method, FollowsProgress) or any(follows_progress(value) for _, value in method)
