"""Automatic restart of runs that lose Ray actors or nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from simdist.errors import WorkersLost

if TYPE_CHECKING:
    from simdist.runs.session import Session

T = TypeVar("T")

#: Default for ``engine.retries``.
DEFAULT_RETRIES = 3


def retry_on_worker_loss(session: Session, attempt: Callable[[], T], where: str) -> T:
    """Call ``attempt`` and return its result, retrying up to ``engine.retries`` times when workers are lost.

    Args:
        attempt: function that trains from the last checkpoint, or from step 1 if there is none. The result is bitwise
            identical either way.
        where: description of the restart point, used in the log message.

    Raises:
        WorkersLost: if workers are lost again after the last retry.
    """
    configured = session.scenario.engine.retries
    retries = DEFAULT_RETRIES if configured is None else configured
    while True:
        try:
            return attempt()
        except WorkersLost as loss:
            recoveries = session.extra.setdefault("recoveries", [])
            if len(recoveries) == retries:
                raise WorkersLost(f"{loss} (after {retries} restarts, the limit set by engine.retries)") from loss
            rows = session.recorder.steps
            recoveries.append({"after_step": rows[-1]["step"] if rows else 0, "reason": str(loss)})
            session.log(f"{loss}. Restarting from {where} (retry {len(recoveries)} of {retries})")
