"""A process that kills the embedded Ray's sessions if their owner dies. Ray's workers and agents would linger.

It runs this file as a script under ``python -I -S``, so it starts in milliseconds. It needs Linux.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def run_watchdog() -> Iterator[Callable[[int], object]]:
    """Yield a function that takes the ID of a session's leader. That session is killed if this process dies."""
    with subprocess.Popen(
        [sys.executable, "-I", "-S", __file__],
        bufsize=0,
        stdin=subprocess.PIPE,  # closes when this process dies
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as watchdog:

        def watch(leader: int) -> None:
            assert watchdog.stdin is not None
            with suppress(BrokenPipeError):  # a run does not depend on the watchdog
                watchdog.stdin.write(f"{leader} {_read_start_time(leader)}\n".encode())

        try:
            yield watch
        finally:
            watchdog.kill()


def kill_sessions(leaders: Collection[int], *, spare_leaders: bool) -> None:
    """Kill the processes in the sessions of ``leaders``, including those that they start meanwhile."""
    seen = {*leaders} if spare_leaders else set()
    while members := _list_members(leaders) - seen:
        seen |= members
        for member in members:
            with suppress(OSError):  # it has exited
                os.kill(member, signal.SIGKILL)


def _list_members(leaders: Collection[int]) -> set[int]:
    members = set()
    for process in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):  # it has exited
            if os.getsid(process) in leaders:
                members.add(process)
    return members


def _read_start_time(process: int) -> str:
    """Return the clock tick at which a process started, or an empty string if there is none with this ID."""
    with suppress(OSError), open(f"/proc/{process}/stat", "rb") as status:
        return status.read().rpartition(b")")[2].split()[19].decode()
    return ""


def main() -> None:
    """Read leaders and their start times from standard input, and kill their sessions once it is closed."""
    watched = [line.rstrip("\n").split(" ") for line in sys.stdin]
    # The ID of a session that ended long ago may now be that of someone else's.
    leaders = {int(leader) for leader, start in watched if _read_start_time(int(leader)) in (start, "")}
    kill_sessions(leaders, spare_leaders=False)


if __name__ == "__main__":
    main()
