"""The host process, which forks a block of ranks. See :mod:`simdist.launcher.host_process`.

The host of rank 0 runs the hub. On Ray there may be further hosts, which relay their ranks' messages to it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, wait
from typing import Any

from torch import Tensor

from simdist.launcher.block import LocalRank, fork_ranks, stop_ranks
from simdist.launcher.hub import Hub, RankPort
from simdist.launcher.protocol import Outcome, ScriptSpec
from simdist.launcher.relay import HostLink, RemoteRank, deliver_frame
from simdist.machine.allocator import retain_freed_memory

#: Seconds between checks for ranks that died without closing their connection.
POLL_SECONDS = 0.5
#: After a failure, the other ranks get this many seconds to finish their step or to fail as well.
GRACE_SECONDS = 2.0


def serve(driver: Connection) -> None:
    """Run the ranks that the driver names, and send it the steps of the run (from the hub only) and the outcome."""
    spec, block, descriptors = driver.recv()
    peers = {other: Connection(descriptor) for other, descriptor in descriptors.items()}
    ranks = fork_ranks(spec, block, [driver, *peers.values()])
    with retain_freed_memory(True):
        if block.start == 0:
            outcome = _run_hub(spec, ranks, [HostLink(peer, other) for other, peer in peers.items()], driver)
        else:
            (to_hub,) = peers.values()
            outcome = _run_relay(ranks, HostLink(to_hub, block))
    stop_ranks(ranks)
    driver.send(outcome)


def _run_hub(spec: ScriptSpec, ranks: Sequence[LocalRank], links: Sequence[HostLink], driver: Connection) -> Outcome:
    ports: list[RankPort] = [*ranks, *(RemoteRank(rank, link) for link in links for rank in link.ranks)]
    hub, deadline = Hub(ports, spec.seed, driver.send), float("inf")
    for readable in _poll_ranks(ranks, links, hub.handle):
        for link in readable:
            for frame in link.receive():
                hub.handle(*frame)
        if hub.failed:
            deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
        if hub.is_idle or time.monotonic() >= deadline:
            break
    return hub.conclude()


def _run_relay(ranks: Sequence[LocalRank], link: HostLink) -> Outcome:
    """Relay messages until the hub's host ends. The outcome is empty, because the hub reports on all ranks."""
    for readable in _poll_ranks(ranks, [link], link.send):
        if readable:
            deliver_frame(link, ranks)
        if link.closed:
            break
    return Outcome(None)


def _poll_ranks(
    ranks: Sequence[LocalRank], links: Sequence[HostLink], handle: Callable[[int, Any, Tensor | None], None]
) -> Iterator[list[HostLink]]:
    """Forever pass the ranks' messages to ``handle``, and yield the readable links at least every POLL_SECONDS."""
    checked = time.monotonic()
    while True:
        running = [rank for rank in ranks if not rank.exited]
        connections = [*(rank.connection for rank in running), *(link.connection for link in links if not link.closed)]
        ready = wait(connections, POLL_SECONDS)
        if due := (now := time.monotonic()) > checked + POLL_SECONDS:
            checked = now
        for rank in (rank for rank in running if due or rank.connection in ready):
            for message, data in rank.receive():
                handle(rank.rank, message, data)
        yield [link for link in links if link.connection in ready]


def _start_watchdog() -> subprocess.Popen[bytes]:
    """Start a process that kills this process group once the parent closes our standard input, as it does by dying.

    The host cannot do this itself: it may be blocked, and Ray kills the direct children of an actor that exits.
    """
    watchdog = subprocess.Popen(["/bin/sh", "-c", "read line; kill -s KILL 0"], stdout=subprocess.DEVNULL)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    return watchdog


def main() -> None:
    """Serve the driver on the file descriptor in ``sys.argv``, and then kill whatever the script has left running."""
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the script would inherit the signals that Ray blocks
        _watchdog = _start_watchdog()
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
