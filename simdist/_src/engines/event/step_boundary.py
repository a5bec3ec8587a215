"""Step boundaries of asynchronous workers: points at which every worker has completed the same step.

Workers do not wait for each other at the end of a step, and the time of a step can depend on transfers of later ones.
Some workers are therefore ahead when a step is recorded. Its boundary is reached by restoring an earlier
:class:`Snapshot` and ending every program after that step. A finished run is at a boundary already.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from simdist._src.clock.communication.event_log import EventLog, WorkerTurn

if TYPE_CHECKING:
    from simdist._src.engines.checkpoint_state import SerializedBlock


def list_completed_steps(log: EventLog) -> list[int]:
    """Return the last step that each worker has completed."""
    return [next(reversed(reports.values()))[-1][0] if reports else 0 for reports in log.reports]


def is_finished_at(log: EventLog, step: int) -> bool:
    """Return whether every worker has ended after ``step``."""
    return len(log.ended) == len(log.reports) and set(list_completed_steps(log)) == {step}


def reopen_log(log: EventLog) -> None:
    """Replace what finished workers did after their last step by an empty wave, from which they resume together."""
    log.ended.clear()
    for worker, reports in enumerate(log.reports):
        del log.wave_indices[worker][max(reports) :]
        log.add(worker, WorkerTurn((), ()))


class Snapshot:
    """Saved workers, and their positions in a log that continues to grow.

    Attributes:
        parts: The output of :meth:`EventEngine.save`, or nothing before the workers have started.
        replay: See :meth:`EventEngine.restore`.
        frontier: The last step that any worker has begun, and thus the first whose boundary can be reached.
    """

    def __init__(self, parts: Iterable[SerializedBlock], log: EventLog, replay: bool = True) -> None:
        self.parts = list(parts)
        self.replay = replay
        self.frontier = max(list_completed_steps(log)) + 1
        self._log = log
        self._lengths = list(map(len, log.wave_indices))
        self._ended = set(log.ended)

    def copy_log(self) -> EventLog:
        """Return the log as it was when the workers were saved."""
        log = EventLog(len(self._lengths))
        for worker, length in enumerate(self._lengths):
            for number in range(length + (worker in self._ended)):
                turn = self._log.get_turn(worker, number)
                assert turn is not None
                log.add(worker, turn)
        return log
