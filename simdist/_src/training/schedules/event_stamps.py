"""Stamps in a worker's state that give its step, and detect changed membership events when a run resumes."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from functools import cache

from simdist._src.base.errors import InputError


class EventStamps:
    """The stamps of a run. Each packs a step, the run's length and a checksum into one integer, 32 bits apart.

    Args:
        list_roles: Returns what the events imply for a run of a given length.
    """

    def __init__(self, steps: int, list_roles: Callable[[int], object]) -> None:
        self._steps = steps
        self._checksum = cache(lambda length: zlib.crc32(repr(list_roles(length)).encode()))
        self._own = steps << 32 | self._checksum(steps)

    def make(self, step: int) -> int:
        """Return the stamp of a state after ``step``."""
        return step << 64 | self._own

    def read(self, stamp: int) -> int:
        """Return a stamp's step. A step or a length of zero stands for the length of this run.

        Raises:
            InputError: If the events have changed since the stamp was made.
        """
        if stamp % 2**32 != self._checksum((stamp >> 32) % 2**32 or self._steps):
            raise InputError(
                "schedule.membership.path: got other events or steps than at the checkpoint; expected the same"
            )
        return stamp >> 64 or self._steps
