"""Paced runs, which sleep so that wall-clock time follows simulated time.

After each set of concurrent operations in a synchronous run, the pacer waits until the elapsed wall-clock time reaches
the simulated time. A machine that computes more slowly than the simulated device simply falls behind.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_time
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.clock.timing.step_time import StepSimulator

#: A wait longer than this many seconds is announced, so that it does not look like a hang.
_NOTICE_SECONDS = 10.0
#: A wait longer than this many seconds is rejected as a configuration mistake.
_MAX_WAIT_SECONDS = 3600.0


def guard_long_sleeps(sleep: Callable[[float], None]) -> Callable[[float], None]:
    """Wrap ``sleep`` to announce the first long wait and to raise InputError for a wait of more than an hour."""
    announced = False

    def wait(seconds: float) -> None:
        nonlocal announced
        if seconds > _MAX_WAIT_SECONDS:
            raise InputError(
                f"network.mode: got 'paced', but one transfer would take {format_time(seconds)} of real time; "
                f"expected at most {format_time(_MAX_WAIT_SECONDS)}: use a faster network, or network.mode 'simulated'"
            )
        if seconds > _NOTICE_SECONDS and not announced:
            announced = True
            notice = f"network.mode 'paced': waiting {format_time(seconds)} for a transfer"
            print(f"simdist: {notice}", file=sys.stderr, flush=True)
        sleep(seconds)

    return wait


class Pacer:
    """Callback that sleeps after each set of operations until the wall clock reaches their simulated end time.

    Args:
        clock: returns the wall-clock time in seconds.
        sleep: sleeps for a number of wall-clock seconds.
    """

    def __init__(self, simulator: StepSimulator, clock: Callable[[], float], sleep: Callable[[float], None]) -> None:
        self._simulated = LockstepClock(simulator)
        self._clock = clock
        self._sleep = sleep
        self._origin: float | None = None
        self._last: StepOps = ()

    def __call__(self, ops: StepOps) -> None:
        """Sleep until the simulated end of ``ops``, the operations of the current training step so far.

        If ``ops`` is no longer than in the previous call, it starts a new step.
        """
        now = self._clock()
        if self._origin is None:
            self._origin = now
        if len(ops) <= len(self._last):
            self._simulated.advance(self._last)
        self._last = ops
        due = self._origin + self._simulated.predict_end(ops)
        if due > now:
            self._sleep(due - now)
