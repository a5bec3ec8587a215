"""Paced runs: transfers are held back for real, so that wall time follows simulated time.

The clock of a lock-step run is known wave by wave. After each wave the pacer waits until as much wall time has passed
as simulated time; a machine that computes slower than the simulated one falls behind and is not sped up.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from simdist.communication.descriptors import StepOps
from simdist.errors import InputError
from simdist.timing.step_time import StepPricer, StepTiming
from simdist.units import format_time

#: seconds of one wait above which the user is told, so that it is no hang to him
_TOLD = 10.0
#: and above which nobody can have meant it
_LONGEST = 3600.0


def patient(sleep: Callable[[float], None]) -> Callable[[float], None]:
    """Return ``sleep`` for a paced run: the first long wait is told, and one of more than an hour is refused.

    The function that is returned raises InputError for such a wait.
    """
    told = False

    def wait(seconds: float) -> None:
        nonlocal told
        if seconds > _LONGEST:
            raise InputError(
                f"network.mode: got 'paced' where one transfer takes {format_time(seconds)}, which would really be "
                f"waited for; expected at most {format_time(_LONGEST)}: a faster network, or network.mode 'simulated'"
            )
        if seconds > _TOLD and not told:
            told = True
            news = f"network.mode 'paced' waits for the transfers, now for {format_time(seconds)}"
            print(f"simdist: {news}", file=sys.stderr, flush=True)
        sleep(seconds)

    return wait


class Pacer:
    """Holds every wave of every step until its simulated end.

    Args:
        clock: returns wall seconds.
        sleep: waits for wall seconds.
    """

    def __init__(self, pricer: StepPricer, clock: Callable[[], float], sleep: Callable[[float], None]) -> None:
        self._pricer = pricer
        self._clock = clock
        self._sleep = sleep
        self._origin: float | None = None
        self._step_start = 0.0
        self._lag: tuple[float, ...] | None = None
        self._number = 1
        self._last: StepOps = ()

    def __call__(self, ops: StepOps) -> None:
        """Wait for the end of the last wave of a step so far; a shorter record than last time begins a new step."""
        now = self._clock()
        if self._origin is None:
            self._origin = now
        if len(ops) <= len(self._last):
            finished = self._price(self._last)
            self._number += 1
            self._step_start += finished.advance
            self._lag = finished.lag_after
        self._last = ops
        due = self._origin + self._step_start + self._price(ops).duration
        if due > now:
            self._sleep(due - now)

    def _price(self, ops: StepOps) -> StepTiming:
        return self._pricer.price(ops, self._lag, self._number, self._step_start)
