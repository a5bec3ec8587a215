"""Parallel execution of calls that each write an output folder, as Ray tasks on this machine or a cluster.

On this machine, a task writes directly to its folder, so its output survives if the driver dies. A cluster may have no
shared file system, so there a task receives the folder's existing contents, writes to a temporary folder, and sends the
result back (see :mod:`simdist._src.engines.ray.file_transfer`).

Ray's own retries are disabled, because they are silent and would mix the chunks of two attempts. Instead, this module
retries a lost task (its process or node died, or ran out of memory) a limited number of times. A task that fails with
its own error is not retried.
"""

from __future__ import annotations

import math
import signal
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, RunError, join_first
from simdist._src.base.machine.numerics_fingerprint import get_versions
from simdist._src.base.machine.tempdirs import locked_tempdir
from simdist._src.base.machine.terminal import print_notice
from simdist._src.engines.ray.autoscaler import GROW_SECONDS, ClusterGrowth
from simdist._src.engines.ray.cluster import first_line, is_client, submit_to_each_node
from simdist._src.engines.ray.failures import describe_loss, is_lost_error, make_runtime_env_error
from simdist._src.engines.ray.file_transfer import (
    FileChunk,
    FolderReceiver,
    iter_folder_chunks,
    list_transfer_files,
    write_chunk,
)
from simdist._src.engines.ray.gpu_selection import select_assigned_gpu
from simdist._src.engines.ray.node_checks import describe_node, describe_version_mismatch
from simdist._src.engines.ray.notices import take_notices
from simdist._src.engines.ray.placement import (
    PATIENCE_SECONDS,
    count_unshared,
    describe_free_resources,
    gpu_share,
    list_free_resources,
    note_release,
)
from simdist._src.engines.ray.shared_folder import is_shared, mark_folder
from simdist._src.engines.ray.signal_shield import set_worker_handlers
from simdist._src.engines.ray.waiting import NOTICE_SECONDS, START_SECONDS, Wait

#: Maximum number of retries of a call whose task was lost.
RETRIES = 3
#: Maximum number of a task's chunks that may be queued for the driver.
MAX_QUEUED_CHUNKS = 4
#: Calls submitted per cluster CPU. Some of them stay pending, so that an autoscaler sees the demand.
CALLS_PER_CPU = 2
#: Seconds that canceled tasks get to exit before they are killed.
CANCEL_SECONDS = 10
_STREAMING = {"num_returns": "streaming", "_generator_backpressure_num_objects": MAX_QUEUED_CHUNKS}


@dataclass(frozen=True)
class FolderJob:
    """A function call that runs as a Ray task and writes an output folder.

    Attributes:
        name: name of the output folder, also used in messages.
        fill: called with the output folder, which is absent or holds the output of an earlier attempt. Returns an error
            message, or an empty string on success.
        cpus: number of CPUs that the task itself uses.
        cuda: whether the task itself uses a GPU.
        actors: number of CPUs used by the actors that the call starts on any node; infinity to run the call alone.
    """

    name: str
    fill: Callable[[Path], str]
    cpus: int = 1
    cuda: bool = False
    actors: float = 0


@dataclass(frozen=True)
class _Notices:
    """A task's messages for the user. Every task first sends an empty one, which shows that it has started."""

    texts: Sequence[str] = ()


#: What a task sends. Its error message comes last.
_Output = FileChunk | _Notices | str


@dataclass
class _RunningCall:
    """State of a call whose task is running.

    Attributes:
        losses: number of earlier attempts whose task was lost.
        arrival: staging area for the output folder, or None if the task writes to the folder directly.
        sent: existing files that were sent to the task.
        problem: the task's error message (empty on success), or None while it is still running.
        whole: whether the task has sent all of its output.
        has_started: whether the task has sent anything.
        notices: its messages for the user.
        gpus: the share of a GPU that the task has requested.
    """

    call: FolderJob
    losses: int
    arrival: FolderReceiver | None
    sent: frozenset[str] = frozenset()
    problem: str | None = None
    whole: bool = False
    has_started: bool = False
    notices: list[str] = field(default_factory=list)
    gpus: float = 0

    def take(self, arrived: _Output) -> None:
        self.has_started = True
        if isinstance(arrived, _Notices):
            self.notices += arrived.texts
        elif isinstance(arrived, str):
            self.problem, self.whole = arrived, True
        elif self.arrival:
            self.arrival.write(arrived)

    def settle(self) -> None:
        """Move the task's received output folder into place, or discard it if incomplete to protect checkpoints."""
        if self.arrival and self.whole:
            self.arrival.commit(self.sent)
        self.drop()

    def drop(self) -> None:
        if self.arrival:
            self.arrival.discard()


class _Silence:
    """The time since any of the ``running`` tasks has sent something."""

    def __init__(self, running: Collection[_RunningCall]) -> None:
        self._running = running
        self._is_explained = False
        self.restart()

    def restart(self) -> None:
        self._wait = Wait(self._describe)
        self._probes: dict[Any, str] | None = None

    def _describe(self) -> str:
        self._is_explained = True
        names = join_first([state.call.name for state in self._running], 3)
        return f"Ray to run {names}: {describe_free_resources()}"

    def check(self) -> None:
        """Explain a long silence, unless a task is known to work. Raise InputError if a node starts no process."""
        if not any(state.has_started for state in self._running):
            self._wait.announce_if_long()
            self._check_nodes()
        elif not self._is_explained and any(state.call.actors for state in self._running):
            self._wait.announce_if_long()  # a task's own wait for its actors is not shown

    def _check_nodes(self) -> None:
        """Tell a node that cannot start a process from one that is busy, by a task that needs no CPU."""
        import ray

        if self._probes is None and self._wait.seconds >= NOTICE_SECONDS:
            self._probes = submit_to_each_node(lambda: None)
        if not self._probes or self._wait.seconds < START_SECONDS:
            return
        if silent := ray.wait([*self._probes], num_returns=len(self._probes), timeout=PATIENCE_SECONDS)[1]:
            nodes = join_first([self._probes[reference] for reference in silent], 4)
            raise InputError(
                f"got a Ray cluster on which {nodes} started no process within {START_SECONDS} s; expected nodes that "
                "can start Python in the uploaded working directory, and reach Ray's worker ports on this machine"
                f"{self._wait.quote_reports()}"
            )


def run_folder_jobs(
    calls: Sequence[FolderJob], into: Path, at_once: int | None, tell: Callable[[str], None], *, here: bool | None
) -> Iterator[tuple[str, str]]:
    """Run calls as tasks on the connected Ray, and yield (name, error message) as each one finishes.

    The error message is empty on success, and any output of a call is in ``into / name`` by then. Calls that start
    their own actors run after the others, as many at a time as the cluster has CPUs for.

    Args:
        here: whether the tasks run on this machine and write to their folders directly. If None, each task
            does so if its node sees ``into``.
        at_once: maximum number of concurrent calls; None means as many as fit.
        tell: callback for messages about lost tasks and about waiting for resources.

    Raises:
        InputError: if no node is large enough for a call and no autoscaler adds one, or a node cannot start tasks.
        RunError: if the disk is full or not writable.
    """
    import ray

    shortage, growth = _describe_unschedulable(calls), ClusterGrowth()
    if shortage and not _may_grow(growth, calls):
        raise InputError(shortage)
    deadline, announced = time.monotonic() + GROW_SECONDS, False
    options = {"max_retries": 0, **_STREAMING}
    into = into.absolute()
    queue = deque((call, 0) for call in sorted(calls, key=lambda call: call.actors > 0))
    running: dict[Any, _RunningCall] = {}
    silence = _Silence(running.values())
    # Actors give up on CPUs that stay busy, so their calls must not count on those of other jobs.
    held = _count_foreign_cpus() if any(call.actors for call in calls) else 0
    told: set[str] = set()
    cleanup = ExitStack()
    try:
        marker = cleanup.enter_context(mark_folder(into)) if here is None else None
        while queue or running:
            while queue and _can_submit(queue[0][0], [state.call for state in running.values()], at_once, held):
                gpus = _choose_gpu_share((call for call, _ in queue), running.values(), at_once)
                if gpus is None:
                    break
                call, losses = queue.popleft()
                needs = {"num_cpus": 0 if call.actors else call.cpus, "num_gpus": gpus}
                stream, state = _submit(call, losses, into / call.name, bool(here), marker, {**options, **needs})
                state.gpus = gpus
                running[stream] = state
            ready, _ = ray.wait(list(running), num_returns=1, timeout=PATIENCE_SECONDS)
            if not ready and not shortage:
                silence.check()
                continue
            if not ready:
                if not announced:
                    tell(f"Waiting for the cluster to grow: {shortage}")
                    announced = True
                elif time.monotonic() > deadline:
                    raise InputError(f"{shortage} (no suitable node joined within {GROW_SECONDS} s)")
                shortage = _describe_unschedulable(calls)
                if shortage and not _may_grow(growth, calls):
                    raise InputError(f"{shortage}, and the autoscaler is not adding nodes")
                silence.restart()
                continue
            silence.restart()
            stream = ready[0]
            state = running[stream]
            loss = _advance(stream, state)
            if loss is None and state.problem is None:
                continue
            del running[stream]
            if loss is not None and state.losses < RETRIES:
                tell(f"{state.call.name}: its task {loss}. Trying again (retry {state.losses + 1} of {RETRIES})")
                queue.appendleft((state.call, state.losses + 1))
                continue
            state.settle()
            for text in (text for text in state.notices if text not in told):
                told.add(text)
                print_notice(text)
            yield state.call.name, state.problem or (f"its task {loss} (after {RETRIES} retries)" if loss else "")
    except OSError as error:
        raise RunError(f"results could not be written to {into}: {error}") from error
    finally:
        _cancel(list(running))
        for state in running.values():
            state.drop()
        cleanup.close()
        note_release()


def _submit(
    call: FolderJob, losses: int, folder: Path, here: bool, marker: Path | None, options: dict[str, Any]
) -> tuple[Any, _RunningCall]:
    """Submit a call as a Ray task, and return its streaming result generator and its bookkeeping state."""
    import ray

    # CUDA keeps the GPU that a process saw first, and Ray ends a GPU task's process only if ray.remote has num_gpus.
    remote = ray.remote(max_calls=1) if call.cuda else ray.remote
    if here:
        return remote(_run_local).options(**options).remote(call.fill, folder), _RunningCall(call, losses, None)
    state = _RunningCall(call, losses, FolderReceiver(folder), list_transfer_files(folder))
    chunks = [ray.put(piece) for piece in iter_folder_chunks(folder)]
    task = remote(_run_remote).options(**options)
    if is_client():
        whole = {key: value for key, value in options.items() if key not in _STREAMING}
        task = remote(_run_for_client).options(**whole)
    return task.remote(call.fill, call.name, chunks, get_versions(), marker), state


def _run_local(fill: Callable[[Path], str], folder: Path) -> Iterator[_Output]:
    """Call ``fill(folder)`` on the final output folder, and yield its error message (empty on success)."""
    _prepare_process()
    yield _Notices()
    yield fill(folder)


def _run_remote(
    fill: Callable[[Path], str], name: str, before: Sequence[Any], driver: Mapping[str, str], marker: Path | None = None
) -> Iterator[_Output]:
    """Run ``fill`` in a temporary folder, then yield the folder's chunks and finally the error message.

    Args:
        before: object references to the chunks of the folder's existing contents.
        driver: the driver's package versions; ``fill`` is not run if this node's versions differ.
        marker: marks the folder on the driver that holds the output folder. If this node sees it, nothing is sent.
    """
    import ray

    _prepare_process()
    yield _Notices()
    if marker is not None and is_shared(marker):
        problem = describe_version_mismatch(driver, [describe_node()]) or fill(marker.parent / name)
        yield _Notices(take_notices())
        yield problem
        return
    with locked_tempdir() as temp_root:
        folder, written = temp_root / name, set()
        for reference in before:
            piece: FileChunk = ray.get(reference)
            write_chunk(piece, folder, again=piece[0] in written)
            written.add(piece[0])
        problem = describe_version_mismatch(driver, [describe_node()]) or fill(folder)
        yield from iter_folder_chunks(folder)
    yield _Notices(take_notices())
    yield problem


def _run_for_client(*arguments: Any) -> list[Any]:
    """Return references to all outputs of :func:`_run_remote`, because a Ray Client cannot receive a stream."""
    import ray

    return [ray.put(output) for output in _run_remote(*arguments)]


def _prepare_process() -> None:
    """Set the signal handlers and the GPU of a task's process."""
    set_worker_handlers()
    select_assigned_gpu()
    # Ray cancels a task by raising KeyboardInterrupt, but a shell's background job inherits an ignored SIGINT.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _advance(stream: Any, state: _RunningCall) -> str | None:
    """Process a task's next output; return a description of the failure if its process or node died, else None.

    Raises:
        InputError: if the node cannot set up the runtime environment.
    """
    import ray

    try:
        for reference in ray.get(stream) if is_client() else [next(stream)]:
            state.take(ray.get(reference))
    except StopIteration:
        state.problem = state.problem or "the task ended without a result"
    except ray.exceptions.RuntimeEnvSetupError as error:
        raise make_runtime_env_error(error) from error
    except ray.exceptions.RayTaskError as error:
        cause = error.cause
        if not is_lost_error(cause):
            state.problem = f"{type(cause).__name__}: {first_line(cause)}"
            return None
        return describe_loss(cause, _MEMORY_ADVICE)
    except ray.exceptions.WorkerCrashedError:
        return "died: its process was killed, or crashed"
    except ray.exceptions.RayError as error:
        if not is_lost_error(error):
            raise
        return describe_loss(error, _MEMORY_ADVICE)
    return None


_MEMORY_ADVICE = "try fewer points at a time (--parallel)"


def _cancel(streams: Sequence[Any]) -> None:
    """Cancel tasks, and kill those that have not exited within CANCEL_SECONDS."""
    import ray

    pending = list(streams)
    for force, seconds in ((False, CANCEL_SECONDS), (True, 0)):
        for stream in pending:
            ray.cancel(stream, force=force)
        if pending and seconds:
            ends = pending if is_client() else [stream.completed() for stream in pending]
            _, pending = ray.wait(ends, num_returns=len(pending), timeout=seconds)


def _count_foreign_cpus() -> float:
    """Return the CPUs that other jobs hold, while this one runs no task."""
    import ray

    free = sum(node.get("CPU", 0) for node in list_free_resources())
    return float(ray.cluster_resources().get("CPU", 0) - free)


def _can_submit(call: FolderJob, others: Sequence[FolderJob], at_once: int | None, held: float) -> bool:
    import ray

    if not others:
        return True
    if at_once is not None and len(others) >= at_once:
        return False
    max_cpus = ClusterGrowth().max_cpus()
    # If the autoscaler's limit is unknown, more calls are submitted as nodes join.
    cpus: float = max(ray.cluster_resources().get("CPU", 0), max_cpus if math.isfinite(max_cpus) else 0)
    if call.actors:
        return call.actors + sum(other.actors or other.cpus for other in others) <= cpus - held
    return len(others) < max(1, math.ceil(CALLS_PER_CPU * cpus))


def _choose_gpu_share(
    queued: Iterable[FolderJob], running: Collection[_RunningCall], at_once: int | None
) -> float | None:
    """Return the GPU share of the first queued call, or None if it must wait for a running one.

    Calls share a GPU only if more of them can run at the same time than there are GPUs.
    """
    import ray

    call, *later = islice(queued, at_once - len(running) if at_once else 1)
    if not call.cuda:
        return 0
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"] and node["Resources"].get("GPU")]
    gpus = int(sum(node["GPU"] for node in nodes))
    shares = [state.gpus for state in running if state.gpus]
    by_cpus = int(sum(node.get("CPU", 0) // call.cpus for node in nodes))
    together = min(len(shares) + 1 + sum(other.cuda for other in later), by_cpus)
    # A pending request for a whole GPU also makes the autoscaler add a node.
    if at_once is None or together <= gpus or shares.count(1) < count_unshared(together, gpus):
        return 1
    return gpu_share(together, gpus) if len(shares) < together else None


def _may_grow(growth: ClusterGrowth, calls: Sequence[FolderJob]) -> bool:
    """Return whether an autoscaler may still add the kind of node that the calls need."""
    return bool(growth.max_gpus() if any(call.cuda for call in calls) else growth.max_cpus())


def _describe_unschedulable(calls: Sequence[FolderJob]) -> str:
    """Return an error message if a call fits on no node even when idle, since Ray would wait forever."""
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
