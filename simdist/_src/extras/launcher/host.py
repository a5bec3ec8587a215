"""The host process, which forks a block of ranks. See :mod:`simdist._src.extras.launcher.host_process`.

The host of rank 0 runs the hub. On Ray there may be further hosts, which relay their ranks' messages to it.
"""

from __future__ import annotations

import math
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, wait
from typing import Any

from torch import Tensor

from simdist._src.base.machine.allocator import retain_freed_memory
from simdist._src.extras.launcher.block import LocalRank, RankBlock
from simdist._src.extras.launcher.hub import Hub, RankPort
from simdist._src.extras.launcher.lobby import JoinRequest
from simdist._src.extras.launcher.protocol import Exit, Failure, Heartbeat, Outcome, ScriptSpec, Spawned
from simdist._src.extras.launcher.relay import HostLink, RemoteRank, deliver_frame
from simdist._src.extras.launcher.shapes.sample import RankSample

#: Seconds between checks for ranks that died without closing their connection.
POLL_SECONDS = 0.5
#: After a failure, the other ranks get this many seconds to finish their step or to fail as well.
GRACE_SECONDS = 2.0

_UNEXPECTED_CHILD = (
    "or another rank started a process that called init_process_group; expected either the ranks of --workers, or a "
    "script that only starts its own, as with mp.spawn: for that, set launch.spawn=true, and on Ray engine.actors=1"
)


def serve(driver: Connection) -> None:
    """Run the ranks that the driver names, and send it the steps of the run (from the hub only) and the outcome."""
    spec, numbers, descriptors = driver.recv()
    peers = {other: Connection(descriptor) for other, descriptor in descriptors.items()}
    block = RankBlock(spec, [driver, *peers.values()])
    # A script that starts its own ranks must run only once, so the other ranks wait until that is known.
    may_spawn = not peers and (spec.spawn or spec.workers == 1)
    ranks = block.fork(numbers[:1] if may_spawn or spec.shapes_only else numbers)
    if may_spawn and ranks[0].connection not in wait([block.lobby, ranks[0].connection]):
        outcome = _serve_children(spec, block, ranks[0], driver)
    elif spec.shapes_only:
        outcome = _run_sample(spec, block, ranks, driver)
    elif numbers.start == 0:
        ranks += block.fork(numbers[len(ranks) :])
        outcome = _run_hub(spec, block, ranks, [HostLink(peer, other) for other, peer in peers.items()], driver)
    else:
        (to_hub,) = peers.values()
        outcome = _run_relay(block, ranks, HostLink(to_hub, numbers))
    block.stop()
    driver.send(outcome)


def _run_hub(
    spec: ScriptSpec, block: RankBlock, ranks: Sequence[LocalRank], links: Sequence[HostLink], driver: Connection
) -> Outcome:
    ports: list[RankPort] = [*ranks, *(RemoteRank(rank, link) for link in links for rank in link.ranks)]
    with retain_freed_memory(True):
        return _serve_hub(Hub(ports, spec.seed, driver.send, spec.max_steps), block, list(ranks), links, driver)


def _run_sample(spec: ScriptSpec, block: RankBlock, ranks: list[LocalRank], driver: Connection) -> Outcome:
    """Run as few ranks as determine the steps of all. ``ranks`` holds rank 0, which is running already."""
    sample = RankSample(spec)
    hub = Hub([], spec.seed, sample.add_step, spec.max_steps, sample)
    ranks += block.fork(sorted(sample.wanted)[1:])
    hub.start_ranks(lambda numbers: ranks)
    outcome = _serve_hub(hub, block, ranks, [], driver)
    for step in sample.iter_steps():
        driver.send(step)
    return outcome._replace(notes=(*outcome.notes, *sample.list_notes()))


def _serve_hub(
    hub: Hub, block: RankBlock, ranks: list[LocalRank], links: Sequence[HostLink], driver: Connection
) -> Outcome:
    def start(numbers: list[int]) -> list[LocalRank]:
        ranks.extend(started := block.fork(numbers))
        return started

    deadline = math.inf
    next_beat = 0.0
    for readable in _poll_ranks(block, ranks, links, hub.handle):
        for link in readable:
            for frame in link.receive():
                hub.handle(*frame)
        hub.start_ranks(start)
        if (now := time.monotonic()) >= next_beat:
            next_beat = now + POLL_SECONDS
            driver.send(Heartbeat())
        if hub.failed:
            deadline = min(deadline, now + GRACE_SECONDS)
        if hub.is_idle or now >= deadline:
            break
    return hub.conclude()


def _run_relay(block: RankBlock, ranks: Sequence[LocalRank], link: HostLink) -> Outcome:
    """Relay messages until the hub's host ends. The outcome is empty, because the hub reports on all ranks."""
    with retain_freed_memory(True):
        for readable in _poll_ranks(block, ranks, [link], link.send):
            if readable:
                deliver_frame(link, ranks)
            if link.closed:
                break
    return Outcome(None)


def _poll_ranks(
    block: RankBlock,
    ranks: Sequence[LocalRank],
    links: Sequence[HostLink],
    handle: Callable[[int, Any, Tensor | None], None],
) -> Iterator[list[HostLink]]:
    """Forever pass the ranks' messages to ``handle``, and yield the readable links at least every POLL_SECONDS."""
    checked = time.monotonic()
    # After ranks that the script has started, it may start the next ones.
    lobby = [block.lobby] if ranks[0].forked else []
    while True:
        running = [rank for rank in ranks if not rank.exited]
        connections = [*(rank.connection for rank in running), *(link.connection for link in links if not link.closed)]
        ready = _wait_for_input([*connections, *lobby])
        if lobby and block.lobby.fileno() in ready:
            block.admit()
            handle((running or ranks)[0].rank, Exit(_UNEXPECTED_CHILD), None)
        if due := (now := time.monotonic()) > checked + POLL_SECONDS:
            checked = now
        for rank in (rank for rank in running if due or rank.connection.fileno() in ready):
            for message, data in rank.receive():
                handle(rank.rank, message, data)
        yield [link for link in links if link.connection.fileno() in ready]


def _wait_for_input(sources: Sequence[Connection | socket.socket]) -> set[int]:
    """Return the descriptors that are readable or closed within POLL_SECONDS, at a fraction of the cost of ``wait``."""
    poller = select.poll()
    for source in sources:
        poller.register(source, select.POLLIN)
    return {descriptor for descriptor, _ in poller.poll(1000 * POLL_SECONDS)}


def _serve_children(spec: ScriptSpec, block: RankBlock, parent: LocalRank, driver: Connection) -> Outcome:
    """Run a hub for each complete set of ranks that ``parent`` starts, until it exits. Their steps form one run."""
    total = Outcome(None)
    workers = 0
    deadline = math.inf
    joined: dict[int, LocalRank] = {}
    while total.error is None and time.monotonic() < deadline:
        if block.lobby in wait([block.lobby, parent.connection], POLL_SECONDS):
            request, child = block.admit()
            if not workers:
                driver.send(Spawned(workers := request.workers))
            if problem := _check_request(request, workers, joined):
                return Outcome(problem)
            joined[request.rank] = child
            deadline = min(deadline, time.monotonic() + request.timeout)
            if len(joined) == workers:
                last = _run_hub(spec, block, [joined.pop(rank) for rank in range(workers)], [], driver)
                total = total.merge(last)
                deadline = math.inf
            continue
        for message, _ in parent.receive():
            if isinstance(message, Exit):
                total = total._replace(error=message.error and f"the parent process {message.error}")
                deadline = 0.0
            elif isinstance(message, Failure):
                return Outcome(f"the script {message.error}")
            elif getattr(message, "trains", True):
                return Outcome("got training in the process that spawned the ranks; expected it in its children only")
        driver.send(Heartbeat())
    if total.error is None and joined:
        return Outcome(f"got init_process_group from only the spawned ranks {sorted(joined)}; expected all {workers}")
    return total


def _check_request(request: JoinRequest, workers: int, joined: dict[int, LocalRank]) -> str | None:
    got = f"got init_process_group(rank={request.rank}, world_size={request.workers}) in a spawned process"
    if request.workers != workers:
        return f"{got}; expected world_size={workers} as before, because a run has one number of ranks"
    if request.rank in joined or not 0 <= request.rank < workers:
        return f"{got}; expected each rank below {workers} once"
    return None


def main() -> None:
    """Serve the driver on the file descriptor in ``sys.argv``, and then kill whatever the script has left running."""
    host = os.getpid()
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the script would inherit the signals that Ray blocks
        serve(Connection(int(sys.argv[1])))
    except BaseException as error:
        if os.getpid() != host:  # a rank, on its way to the interpreter's own exit
            raise
        if not isinstance(error, EOFError | ConnectionError):
            sys.excepthook(*sys.exc_info())
    os.killpg(host, signal.SIGKILL)
