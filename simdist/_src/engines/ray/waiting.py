"""Messages that say what a long wait for Ray is for, with Ray's own reports as the likely reason."""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from simdist._src.base.machine.terminal import print_notice
from simdist._src.engines.ray.internals import patch_private

#: Seconds after which a wait is announced, and seconds between two looks at it.
NOTICE_SECONDS = 30
POLL_SECONDS = 1
#: Seconds that a node gets to start a process. It may first have to unpack the upload and import torch.
START_SECONDS = 300
#: The most reports that one wait prints, and the most characters of each.
_MAX_REPORTS = 3
_MAX_REPORT_LENGTH = 400
#: The time, process and source line with which Ray's C++ code begins a message.
_LOG_PREFIX = re.compile(r"^\[[^\]]*\] (\(\w+\) )?\S+:\d+: ")

#: The time and text of Ray's latest reports.
_reports: deque[tuple[float, str]] = deque(maxlen=100)


def collect_reports() -> AbstractContextManager[bool]:
    """Keep Ray's reports for :class:`Wait` instead of printing them, and yield whether the installed Ray allows that.

    They are verbose, and simdist's errors summarize those of lost processes.
    """
    return patch_private("ray._private.worker", "print_to_stdstream", lambda _: _store_report)


def _store_report(data: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
    if data.get("pid") != "raylet":  # the output of an actor or a task
        return
    # A traceback ends with its cause.
    lines = [line for line in data["lines"] if line.strip() and not line.startswith((" ", "Traceback"))]
    for line in lines:
        text = " ".join(_LOG_PREFIX.sub("", line).split())
        _reports.append((time.monotonic(), text[:_MAX_REPORT_LENGTH]))


class Wait:
    """One wait for Ray, which begins now.

    Args:
        describe: returns what is awaited, as the words after "waiting for".
    """

    def __init__(self, describe: Callable[[], str]) -> None:
        self._describe = describe
        self._began = time.monotonic()
        self._is_announced = False
        self._shown: set[str] = set()

    @property
    def seconds(self) -> float:
        """The wall seconds since the wait began."""
        return time.monotonic() - self._began

    def announce_if_long(self) -> None:
        """After NOTICE_SECONDS, say once what is awaited, and then print Ray's reports as they arrive."""
        if self.seconds < NOTICE_SECONDS:
            return
        if not self._is_announced:
            self._is_announced = True
            print_notice(f"waiting for {self._describe()}")
        for kind, text in self._list_reports().items():
            if kind not in self._shown and len(self._shown) < _MAX_REPORTS:
                self._shown.add(kind)
                print_notice(f"Ray reports: {text}")

    def quote_reports(self) -> str:
        """Return Ray's reports during this wait as the last lines of an error message, or an empty string."""
        return "".join(f"\nRay reports: {text}" for text in self._list_reports().values())

    def _list_reports(self) -> dict[str, str]:
        """Return the last reports, by their text without numbers, because Ray repeats them for each process."""
        since = self._began - NOTICE_SECONDS  # a process may have failed while another wait went on
        kinds = {re.sub(r"\w*\d\w*", "", text): text for at, text in _reports.copy() if at >= since}
        return dict([*kinds.items()][-_MAX_REPORTS:])


def wait_for_start(references: list[Any], wait: Wait) -> list[Any]:
    """Wait for the results of processes that have yet to start, and return those missing after START_SECONDS."""
    import ray

    pending = references
    while pending and wait.seconds < START_SECONDS:
        wait.announce_if_long()
        _, pending = ray.wait(pending, num_returns=len(pending), timeout=POLL_SECONDS)
    return pending


@contextmanager
def announce_blocking(what: str) -> Iterator[None]:
    """Say that the block waits for ``what`` if it takes NOTICE_SECONDS. This is for calls that cannot be polled."""
    timer = threading.Timer(NOTICE_SECONDS, print_notice, [f"waiting for {what}"])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
