"""``simdist launch`` on Ray, where each actor hosts a block of a script's ranks.

An actor has threads and must not fork, so it supervises a host process that does (see
:mod:`simdist._src.extras.launcher.host`). The hosts exchange tensors directly. The driver polls the actors for the
recorded steps and the script's output.
"""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from multiprocessing.connection import wait
from typing import NamedTuple

from simdist._src.base.errors import InputError, WorkersLost
from simdist._src.base.machine.numerics_fingerprint import MACHINE_TITLES, describe_mismatches
from simdist._src.engines.ipc.rendezvous import SECRET_BYTES, PeerEndpoint, connect_peers
from simdist._src.engines.ipc.socket_transport import set_tcp_options
from simdist._src.engines.ray.actors import Actor, ActorGroup, return_failures
from simdist._src.engines.ray.placement import count_default_actors
from simdist._src.engines.ray.runtime_env import PortableConfig, format_node_name
from simdist._src.engines.settings import EngineSettings
from simdist._src.engines.worker_partition import split_into_blocks
from simdist._src.extras.launcher.host_process import HostProcess
from simdist._src.extras.launcher.protocol import EXIT_SECONDS, HostMessage, Outcome, ScriptSpec

#: Seconds for which an actor collects steps and output before it returns them.
REPORT_SECONDS = 0.1
#: After an actor is lost, the hub gets this many seconds to hand over the steps that it has.
HANDOVER_SECONDS = 5

#: At least the capacity of a pipe, so that one read empties it.
_READ_BYTES = 1 << 20
_MEMORY_ADVICE = "use fewer workers or a smaller model, or spread the ranks over more nodes with engine.actors"


class HostReport(NamedTuple):
    """What a host has produced since its previous report. ``outcome`` is set in the last one."""

    steps: list[HostMessage]
    stdout: bytes
    stderr: bytes
    outcome: Outcome | None


class OutputPipe:
    """A pipe that collects one output stream of a host and its ranks."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()
        os.set_blocking(self.reader, False)
        self._data = bytearray()

    def read(self) -> None:
        """Collect what has been written, without blocking."""
        with suppress(BlockingIOError):
            self._data += os.read(self.reader, _READ_BYTES)

    def take(self, everything: bool) -> bytes:
        """Remove and return the collected bytes.

        Unless ``everything`` is set, an incomplete line after a complete one is left for the next call, so that the
        output of other actors does not split it.
        """
        self.read()
        end = len(self._data) if everything else self._data.rfind(b"\n") + 1 or len(self._data)
        taken, self._data = bytes(self._data[:end]), self._data[end:]
        return taken


class HostActor(Actor):
    """Ray actor that supervises the host process of ``blocks[index]``."""

    def __init__(self, index: int, blocks: Sequence[range]) -> None:
        self._index, self._blocks = index, blocks
        self._stdout, self._stderr = OutputPipe(), OutputPipe()

    @return_failures
    def locate_script(self, spec: ScriptSpec, paths: PortableConfig, digest: str | None) -> None:
        """Find the script and its directory on this node, and check that the script has the driver's ``digest``."""
        local = paths.unpack()
        self._spec = replace(spec, directory=os.path.normpath(local["directory"]))
        # Keep the script's name as the user wrote it where possible, because it becomes sys.argv[0].
        if _list_paths(self._spec)["script"] != local["script"]:
            self._spec = replace(self._spec, script=local["script"])
        if self._spec.hash_script() != digest:
            raise InputError(
                f"got the script {spec.script!r}, which differs on {format_node_name()}; expected the same file "
                "on all nodes: move it under the working directory, which is uploaded"
            )

    def connect(self, endpoints: Sequence[PeerEndpoint], secret: bytes) -> None:
        """Connect to the other actors, and keep the connections between the hub's host and the others."""
        connections = connect_peers(self.listening, endpoints, self._index, secret) if endpoints else {}
        self._peers: dict[range, socket.socket] = {}
        for other, connection in sorted(connections.items()):
            if 0 in (self._index, other):
                connection.setblocking(True)
                set_tcp_options(connection)
                self._peers[self._blocks[other]] = connection
            else:
                connection.close()

    def start(self) -> None:
        """Start the host process, which takes over the connections."""
        with ExitStack() as stack:
            for connection in self._peers.values():
                stack.enter_context(connection)
            block = self._blocks[self._index]
            self._host = HostProcess(self._spec, block, self._peers, self._stdout.writer, self._stderr.writer)

    def report(self, stop: bool) -> HostReport:
        """Collect steps and output for REPORT_SECONDS, or until the host ends. ``stop`` ends it at once."""
        steps: list[HostMessage] = []
        outcome, deadline = Outcome(None) if stop else None, time.monotonic() + REPORT_SECONDS
        pipes = {pipe.reader: pipe for pipe in (self._stdout, self._stderr)}
        while outcome is None and (seconds := deadline - time.monotonic()) > 0:
            for ready in wait([self._host.connection, *pipes], seconds):
                if isinstance(ready, int):
                    pipes[ready].read()
                elif isinstance(message := self._host.receive(), Outcome):
                    outcome = message
                else:
                    steps.append(message)
        if ended := outcome is not None:
            self._host.close()
        return HostReport(steps, self._stdout.take(ended), self._stderr.take(ended), outcome)


@contextmanager
def run_on_ray_hosts(
    spec: ScriptSpec, engine: EngineSettings, address: str | None, stdout: int | None = None
) -> Iterator[Iterator[HostMessage]]:
    """Run a script's ranks on Ray actors while the context lasts, and provide their steps and finally the outcome.

    Args:
        address: address of a running Ray cluster; None selects the embedded Ray.
        stdout: the file descriptor for the script's standard output, or None for this process's.

    Raises:
        InputError: on entry, if the cluster cannot be used or a node lacks the script.
        WorkersLost: if an actor or its node is lost; from the iterator, after the steps that were recorded.
    """
    # The ranks that a script starts itself are on its own node.
    is_fixed = spec.spawn or engine.actors or engine.workers_per_actor
    default = 1 if is_fixed else count_default_actors("cpu", address, spec.threads)
    blocks = split_into_blocks(spec.workers, engine.actors, engine.workers_per_actor, default)
    with closing(ActorGroup(blocks, "cpu", address, spec.threads, _MEMORY_ADVICE)) as group:
        group.start(HostActor, blocks)
        group.call("locate_script", spec, PortableConfig.pack(_list_paths(spec)), spec.hash_script())
        group.call("connect", group.open_listeners(engine.ports), os.urandom(SECRET_BYTES))
        notes = _describe_mixed_numerics(group)
        group.call("start")
        yield _collect_reports(group, 1 if stdout is None else stdout, notes)


def _collect_reports(group: ActorGroup, stdout: int, notes: Sequence[str]) -> Iterator[HostMessage]:
    """Print the output of all hosts until they have ended, and yield the steps and the outcome from the hub's."""
    pending = dict(enumerate(group.submit("report", False)))
    outcome: Outcome | None = None
    lost: WorkersLost | None = None
    deadline = stop_at = math.inf
    while pending and time.monotonic() < deadline:
        for index in sorted(pending):
            try:
                report: HostReport = group.wait_for([pending.pop(index)], [index])[0]
            except WorkersLost as error:
                if index == 0:
                    raise
                lost, deadline = lost or error, min(deadline, time.monotonic() + HANDOVER_SECONDS)
                continue
            if report.outcome is None:
                pending[index] = group.submit_one(index, "report", time.monotonic() > stop_at)
            elif index == 0:
                outcome, stop_at = report.outcome, time.monotonic() + EXIT_SECONDS
            _write_output(stdout, report.stdout)
            _write_output(2, report.stderr)
            yield from report.steps
    # An actor that is lost after all ranks have finished does not affect the results.
    if lost is not None and (outcome is None or outcome.error is not None):
        raise lost
    assert outcome is not None
    yield outcome._replace(notes=(*outcome.notes, *notes))


def _write_output(descriptor: int, data: bytes) -> None:
    with suppress(OSError):  # the run continues if the reader of its output has gone
        while data:
            data = data[os.write(descriptor, data) :]


def _describe_mixed_numerics(group: ActorGroup) -> list[str]:
    mixed = describe_mismatches([(node.name, node.arithmetic) for node in group.describe_nodes()], MACHINE_TITLES)
    note = f"the nodes have different numerics ({mixed}), so losses may differ from those on one processor type"
    return [note] if mixed else []


def _list_paths(spec: ScriptSpec) -> dict[str, str | None]:
    """Return the absolute paths of the script's directory and of its file, which is None for a module."""
    script = None if spec.module else os.path.abspath(os.path.join(spec.directory, spec.script))
    return {"directory": os.path.abspath(spec.directory), "script": script}
