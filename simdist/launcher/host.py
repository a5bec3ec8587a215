"""The host process, which forks the ranks and runs their hub. See :mod:`simdist.launcher.host_process`."""

from __future__ import annotations

import os
import signal
import sys
import time
from multiprocessing.connection import Connection, wait

from simdist.launcher.block import fork_ranks, stop_ranks
from simdist.launcher.hub import Hub
from simdist.launcher.protocol import ScriptSpec
from simdist.machine.allocator import retain_freed_memory

#: Seconds between checks for ranks that died without closing their connection.
POLL_SECONDS = 0.5
#: After a failure, the other ranks get this many seconds to finish their step or to fail as well.
GRACE_SECONDS = 2.0


def serve(driver: Connection) -> None:
    """Run the script that the driver names, and send it the ranks' steps and then the outcome."""
    spec: ScriptSpec = driver.recv()
    ranks = fork_ranks(spec, range(spec.workers), [driver])
    hub, deadline = Hub(ranks, spec.seed, driver.send), float("inf")
    with retain_freed_memory(True):
        checked = time.monotonic()
        while not hub.is_idle and (now := time.monotonic()) < deadline:
            running = [rank for rank in ranks if not rank.exited]
            ready = wait([driver, *(rank.connection for rank in running)], POLL_SECONDS)
            if driver in ready:  # it sends nothing more, so it has gone
                return
            if due := now > checked + POLL_SECONDS:
                checked = now
            for rank in (rank for rank in running if due or rank.connection in ready):
                for message, data in rank.receive():
                    hub.handle(rank.rank, message, data)
            if hub.failed:
                deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
    stop_ranks(ranks)
    driver.send(hub.conclude())


def main() -> None:
    """Serve the driver on the file descriptor in ``sys.argv``, and then kill whatever the script has left running."""
    try:
        serve(Connection(int(sys.argv[1])))
    except (EOFError, ConnectionError):
        pass
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stderr.flush()
        os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main()
