"""Calls that each fill a folder, side by side as Ray tasks, on this machine or on a cluster's nodes.

On this machine a task writes to the folder itself, so that what it has done outlives whoever started it. On a cluster,
where no file system need be shared, it writes to a folder of its own, which then travels (see :mod:`ray_travel`); what
there was already travels to it first.

Ray itself never repeats a task here: it would mix the pieces of two tries, and it counts without telling. A task that
is lost (its process or node is gone, or ran out of memory) is tried again from here, a bounded number of times; one
that fails by itself is not.
"""

from __future__ import annotations

import math
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist.errors import InputError, RunError
from simdist.machine.numerics_fingerprint import versions
from simdist.machine.tempdirs import own_folder
from simdist.ray.autoscaler import GROW_SECONDS, Growth
from simdist.ray.cluster import first_line
from simdist.ray.failures import is_loss, not_taken_over, what_happened
from simdist.ray.file_transfer import Arrival, Piece, pieces_of, travelling, write
from simdist.ray.node_checks import describe, unlike
from simdist.ray.placement import PATIENCE_SECONDS

#: new tries of a call whose task was lost
RETRIES = 3
#: how many pieces of what a task sends may wait for the driver
WAITING = 4
#: calls that are handed to Ray at a time, for each CPU of the cluster: some wait, so that an autoscaler sees them
AHEAD = 2
#: seconds for tasks to end by themselves when nobody wants their results any more
CANCEL_SECONDS = 10


@dataclass(frozen=True)
class Call:
    """Something to do on a free node.

    Attributes:
        name: of its folder, and for messages.
        fill: called with its folder, which does not exist yet or holds what an earlier try has left there; returns what
            went wrong, or nothing.
        cpus: that it uses by itself.
        cuda: whether it uses a GPU by itself.
        actors: CPUs that its own actors take, on whatever nodes; infinity for a call that wants to be alone.
    """

    name: str
    fill: Callable[[Path], str]
    cpus: int = 1
    cuda: bool = False
    actors: float = 0


@dataclass
class _Flight:
    """A call under way.

    Attributes:
        losses: how many tasks have been lost with it.
        arrival: its folder, where that travels.
        sent: files that have travelled to the task.
        problem: what went wrong, once the task has said so; None before.
        whole: whether the task has sent all that it had.
    """

    call: Call
    losses: int
    arrival: Arrival | None
    sent: frozenset[str] = frozenset()
    problem: str | None = None
    whole: bool = False

    def take(self, arrived: Piece | str) -> None:
        if isinstance(arrived, str):
            self.problem, self.whole = arrived, True
        elif self.arrival:
            self.arrival.take(arrived)

    def settle(self) -> None:
        """Put the folder in its place; half of one must not replace the checkpoints that are there."""
        if self.arrival and self.whole:
            self.arrival.settle(self.sent)
        self.drop()

    def drop(self) -> None:
        if self.arrival:
            self.arrival.drop()


def fill_folders(
    calls: Sequence[Call], into: Path, at_once: int | None, tell: Callable[[str], None], *, here: bool
) -> Iterator[tuple[str, str]]:
    """Carry out calls on the Ray that this process is connected to; yield (name, what went wrong) as they end.

    What a call left, if anything, is then in ``into / name``. Calls with actors of their own begin when the others are
    done, as many at a time as the cluster has CPUs for.

    Args:
        here: tasks run on this machine, and write there themselves.
        at_once: at most so many; None: as many as have room.
        tell: hears of lost tasks, and of waiting for room.

    Raises:
        InputError: when no node has room for a call, nor comes while an autoscaler may bring one; or
            when none can run it.
        RunError: when the disk is full, or cannot be written.
    """
    import ray

    missing, growth = _no_room(calls), Growth()
    if missing and not growth.most():
        raise InputError(missing)
    deadline, told = time.monotonic() + GROW_SECONDS, False
    options = {"max_retries": 0, "num_returns": "streaming", "_generator_backpressure_num_objects": WAITING}
    into = into.absolute()
    queue = deque((call, 0) for call in sorted(calls, key=lambda call: call.actors > 0))
    flying: dict[Any, _Flight] = {}
    try:
        while queue or flying:
            while queue and _has_room(queue[0][0], [flight.call for flight in flying.values()], at_once):
                call, losses = queue.popleft()
                needs = {"num_cpus": 0 if call.actors else call.cpus, "num_gpus": _gpu_share(call, at_once)}
                stream, flight = _begin(call, losses, into / call.name, here, {**options, **needs})
                flying[stream] = flight
            ready, _ = ray.wait(list(flying), num_returns=1, timeout=PATIENCE_SECONDS if missing else None)
            if not ready:
                if not told:
                    tell(f"Waiting for the cluster to grow: {missing}")
                    told = True
                elif time.monotonic() > deadline:
                    raise InputError(f"{missing} (no such node came within {GROW_SECONDS} s)")
                missing = _no_room(calls)
                if missing and not growth.most():
                    raise InputError(f"{missing}, as its autoscaler brings no other node")
                continue
            stream = ready[0]
            flight = flying[stream]
            loss = _advance(stream, flight)
            if loss is None and flight.problem is None:
                continue
            del flying[stream]
            if loss is not None and flight.losses < RETRIES:
                tell(f"{flight.call.name}: its task {loss}. Trying again ({flight.losses + 1} of {RETRIES} times)")
                queue.appendleft((flight.call, flight.losses + 1))
                continue
            flight.settle()
            yield flight.call.name, flight.problem or (f"its task {loss} ({RETRIES} new tries)" if loss else "")
    except OSError as error:
        raise RunError(f"results could not be written to {into}: {error}") from error
    finally:
        _cancel(list(flying))
        for flight in flying.values():
            flight.drop()


def _begin(call: Call, losses: int, folder: Path, here: bool, options: dict[str, Any]) -> tuple[Any, _Flight]:
    """Hand a call to Ray."""
    import ray

    if here:
        return ray.remote(_fill_here).options(**options).remote(call.fill, folder), _Flight(call, losses, None)
    flight = _Flight(call, losses, Arrival(folder), travelling(folder))
    before = [ray.put(piece) for piece in pieces_of(folder)]
    return ray.remote(_fill_there).options(**options).remote(call.fill, call.name, before, versions()), flight


def _fill_here(fill: Callable[[Path], str], folder: Path) -> Iterator[str]:
    """Run in a task: fill a folder of this machine, and say what went wrong."""
    _be_cancellable()
    yield fill(folder)


def _fill_there(
    fill: Callable[[Path], str], name: str, before: Sequence[Any], driver: Mapping[str, str]
) -> Iterator[Piece | str]:
    """Run in a task: fill a folder, send it, and say at last what went wrong.

    Args:
        before: references to the pieces of what the folder holds already.
        driver: the versions of whoever wants the folder; nothing is done by others.
    """
    import ray

    _be_cancellable()
    with own_folder() as above:
        folder, begun = above / name, set()
        for reference in before:
            piece: Piece = ray.get(reference)
            write(piece, folder, again=piece[0] in begun)
            begun.add(piece[0])
        problem = unlike(driver, [describe()]) or fill(folder)
        yield from pieces_of(folder)
    yield problem


def _be_cancellable() -> None:
    """Have Ray's cancellation raise KeyboardInterrupt; it does nothing where Ctrl-C is ignored.

    That is so in whatever a shell's background job has started.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _advance(stream: Any, flight: _Flight) -> str | None:
    """Take the next piece of a task. Return what became of the task if it is lost.

    Raises:
        InputError: when no node can run it.
    """
    import ray

    try:
        flight.take(ray.get(next(stream)))
    except StopIteration:
        flight.problem = flight.problem or "it ended without a word"
    except ray.exceptions.RuntimeEnvSetupError as error:
        raise not_taken_over(error) from error
    except ray.exceptions.RayTaskError as error:
        cause = error.cause
        if not is_loss(cause):
            flight.problem = f"{type(cause).__name__}: {first_line(cause)}"
            return None
        return what_happened(cause, _HELPS)
    except ray.exceptions.WorkerCrashedError:
        return "died: its process was killed, or crashed"
    except ray.exceptions.RayError as error:
        if not is_loss(error):
            raise
        return what_happened(error, _HELPS)
    return None


_HELPS = "what helps: fewer points at a time (--parallel)"


def _cancel(streams: Sequence[Any]) -> None:
    """End tasks: first they may tidy up."""
    import ray

    left = list(streams)
    for force, seconds in ((False, CANCEL_SECONDS), (True, 0)):
        for stream in left:
            ray.cancel(stream, force=force)
        if left and seconds:
            _, left = ray.wait([stream.completed() for stream in left], num_returns=len(left), timeout=seconds)


def _has_room(call: Call, others: Sequence[Call], at_once: int | None) -> bool:
    import ray

    if not others:
        return True
    if at_once is not None and len(others) >= at_once:
        return False
    most = Growth().most()
    # where the autoscaler does not say how far it goes, more are begun as nodes come
    cpus: float = max(ray.cluster_resources().get("CPU", 0), most if math.isfinite(most) else 0)
    if call.actors:
        return call.actors + sum(other.actors or other.cpus for other in others) <= cpus
    return len(others) < max(1, math.ceil(AHEAD * cpus))


def _gpu_share(call: Call, at_once: int | None) -> float:
    """Return how many GPUs a call takes: one, or a part where more calls are wanted at once than there are GPUs."""
    if not call.cuda:
        return 0
    import ray

    gpus = ray.cluster_resources().get("GPU", 0)
    return float(min(1.0, gpus / at_once)) if at_once else 1.0


def _no_room(calls: Sequence[Call]) -> str:
    """Say which call no node can take now, however free it is; Ray would wait for one for ever."""
    import ray

    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    for call in calls:
        largest = max((node.get("CPU", 0) for node in nodes), default=0)
        if not call.actors and call.cpus > largest:
            return (
                f"engine.threads: got {call.cpus} for {call.name}, but the largest node of the Ray cluster has "
                f"{largest:g} CPUs; expected at most {largest:g}"
            )
        if call.cuda and not any(node.get("GPU", 0) for node in nodes):
            return "engine.device: got 'cuda', but the Ray cluster has no GPU; expected 'cpu'"
    return ""
