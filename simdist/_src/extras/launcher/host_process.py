"""The driver's handle on a host process. This module does not import PyTorch."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator, Mapping
from contextlib import closing, suppress
from multiprocessing import Pipe
from pathlib import Path

from simdist._src.extras.launcher.protocol import EXIT_SECONDS, HostMessage, Outcome, ScriptSpec

#: Runs the same copy of simdist as the driver. Neither its folder nor the working directory is put on the import path.
#: Before any slow import, a watchdog takes over standard input, and kills the process group once the driver closes it,
#: as it does by dying. The host cannot do this: it may be blocked, and Ray kills only the direct children of an actor.
_START = """
import sys
sys.path[:1] = filter(None, sys.path[:1])
import os, signal, subprocess
signal.signal(signal.SIGINT, signal.SIG_DFL)
watchdog = subprocess.Popen(["/bin/sh", "-c", "trap '' INT; read line; kill -s KILL 0"], stdout=subprocess.DEVNULL)
watchdog.returncode = 0  # nobody waits for it
with open(os.devnull, "rb") as nothing:
    os.dup2(nothing.fileno(), 0)
from importlib.util import module_from_spec, spec_from_file_location
spec = spec_from_file_location("simdist", sys.argv[2])
spec.loader.exec_module(sys.modules.setdefault("simdist", module_from_spec(spec)))
if sys.argv[3]:  # before any library starts a thread
    from simdist._src.extras.launcher.file_protection.overlays import protect_files
    protect_files(sys.argv[3])
from simdist._src.extras.launcher.host import main
main()
"""


class HostProcess:
    """A host that runs the ranks in ``block``.

    The host is a new interpreter, because forking a process that has threads is unsafe. It leads its own process group,
    which is killed by :meth:`close`, or when this process dies.

    Args:
        peers: The connections to other hosts by their ranks, in ascending order: to all of them for the host of rank 0,
            and otherwise to that host only. The caller closes its copies.
        stdout, stderr: The file descriptors for the script's output, or None for this process's.

    Attributes:
        connection: Becomes readable when :meth:`receive` has a message.
    """

    def __init__(
        self,
        spec: ScriptSpec,
        block: range,
        peers: Mapping[range, socket.socket],
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> None:
        self.connection, theirs = Pipe()
        descriptors = {other: peer.fileno() for other, peer in peers.items()}
        environment = {"PYTHONHASHSEED": str(spec.seed % 2**32), **os.environ, "OMP_NUM_THREADS": str(spec.threads)}
        package = str(Path(__file__).parents[3] / "__init__.py")
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-c", _START, str(theirs.fileno()), package, spec.scratch],
                stdin=subprocess.PIPE,  # the host's watchdog waits for it to close
                stdout=stdout,
                stderr=stderr,
                env=environment,
                pass_fds=[theirs.fileno(), *descriptors.values()],
                start_new_session=True,
            )
        with suppress(ConnectionError):  # receive() reports it
            self.connection.send((spec, block, descriptors))

    def receive(self) -> HostMessage:
        """Wait for the host's next message. An outcome is the last one."""
        try:
            message: HostMessage = self.connection.recv()
        except EOFError, OSError:
            return Outcome("the process that hosts the ranks ended unexpectedly, perhaps for lack of memory")
        return message

    def close(self) -> None:
        """Kill the host, its ranks and the processes that they have started."""
        with self.connection, self._process, suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def interrupt(self) -> None:
        """Pass Ctrl-C on to the script, as torchrun does, and give it time to close its files."""
        deadline = time.monotonic() + EXIT_SECONDS
        with suppress(OSError):
            os.killpg(self._process.pid, signal.SIGINT)
            # Discard bytes rather than messages, because the interruption may have cut one in two.
            while (left := deadline - time.monotonic()) > 0 and self.connection.poll(left):
                if not os.read(self.connection.fileno(), 1 << 16):
                    break


def run_on_local_host(spec: ScriptSpec, stdout: int | None = None) -> Generator[HostMessage]:
    """Run a script's ranks on this machine until the generator is closed; yield their steps and then the outcome.

    Args:
        stdout: The file descriptor for the script's standard output, or None for this process's.
    """
    with closing(HostProcess(spec, range(spec.workers), {}, stdout)) as host:
        try:
            while not isinstance(message := host.receive(), Outcome):
                yield message
        except BaseException:
            host.interrupt()
            raise
    yield message
