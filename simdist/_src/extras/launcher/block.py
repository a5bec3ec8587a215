"""The ranks that one host forks, and the host's connection to each."""

from __future__ import annotations

import ast
import gc
import importlib
import os
import pickle
import select
import signal
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from simdist._src.extras.launcher.arena import Arena
from simdist._src.extras.launcher.lobby import JoinRequest, receive_request
from simdist._src.extras.launcher.protocol import EXIT_SECONDS, Call, Exit, Heartbeat, ScriptSpec
from simdist._src.extras.launcher.rank.main import PRELOADED, run_rank
from simdist._src.extras.launcher.rank.operator_counter import register_kernels


@dataclass
class LocalRank:
    """A rank on this machine, as a :class:`simdist._src.extras.launcher.hub.RankPort`.

    Attributes:
        forked: Whether the host started it, rather than the script.
        exited: Whether its :class:`Exit` has been received.
    """

    rank: int
    pid: int
    connection: Connection
    arena: Arena
    forked: bool = True
    exited: bool = False
    _success: Exit | None = None

    def __post_init__(self) -> None:
        # Connection.poll() would build a selector for every message.
        self._poller = select.poll()
        self._poller.register(self.connection, select.POLLIN)

    @property
    def is_running(self) -> bool:
        """Whether the script has yet to end."""
        return not self.exited and self._success is None

    def write(self, call: Call, output: Tensor) -> None:
        self.arena.view(call.offset, len(output), output.dtype).copy_(output)

    def reply(self, value: Any) -> None:
        with suppress(OSError):  # a rank that was killed is reported by receive()
            self.connection.send_bytes(pickle.dumps(value))  # send() would build a pickler for every reply

    def receive(self) -> Iterator[tuple[Any, Tensor | None]]:
        """Yield the messages that have arrived, each with a call's input. A rank that died yields an :class:`Exit`.

        A forked rank succeeds only once its process has ended, because until then its files may not be complete.
        """
        closed = False
        try:
            while not self.exited and self._poller.poll(0):
                message = self.connection.recv()
                if isinstance(message, Exit) and message.error is None and self.forked:
                    self._success = message
                elif not isinstance(message, Heartbeat):
                    self.exited = isinstance(message, Exit)
                    yield message, self._read_input(message) if isinstance(message, Call) else None
        except EOFError, ConnectionError:
            closed = True
        # The connection stays open while a data loader that the rank forked is alive.
        if not self.exited and (closed or (self.has_ended() and not self._poller.poll(0))):
            self.exited = True
            yield self._describe_end(), None

    def has_ended(self) -> bool:
        """Return whether the process is gone. One that the script started counts once its parent has waited for it."""
        if self.forked:
            return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        try:
            return os.getsid(self.pid) < 0
        except ProcessLookupError:
            return True

    def _describe_end(self) -> Exit:
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT) if self.forked else None
        if status is None:
            return Exit("was killed or exited abruptly")
        if status.si_code != os.CLD_EXITED:
            hint = ", perhaps for lack of memory" if status.si_status == signal.SIGKILL else ""
            return Exit(f"died of {signal.Signals(status.si_status).name}{hint}")
        if status.si_status == 0 and self._success is not None:
            return self._success
        return Exit(f"exited abruptly with status {status.si_status}")

    def _read_input(self, call: Call) -> Tensor:
        numel = sum(call.inputs) if call.placeholder is None else 0
        return self.arena.view(call.offset, numel, getattr(torch, call.dtype))


class RankBlock:
    """The processes of one host's ranks. Create it before starting threads or using torch's thread pool.

    Args:
        inherited: The host's own connections, which the ranks close.

    Attributes:
        lobby: Becomes readable when :meth:`admit` has a request.
    """

    def __init__(self, spec: ScriptSpec, inherited: Sequence[Connection]) -> None:
        for name in (*PRELOADED, *(["torch.distributed.checkpoint"] * spec.shapes_only), *_list_torch_imports(spec)):
            with suppress(ImportError):  # the script reports it, or the name is not a module
                importlib.import_module(name)
        if spec.flops_per_second is None:
            register_kernels()
        gc.freeze()  # a collection would otherwise write to, and so copy, the pages of all objects
        self._spec, self._inherited, self._interrupted = spec, inherited, False
        self._ranks: list[LocalRank] = []
        # The host's end, and the end that all processes of the script share.
        self.lobby, self._their_lobby = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        # The ranks get the signal too, and may need the hub to save a checkpoint.
        signal.signal(signal.SIGINT, lambda number, frame: setattr(self, "_interrupted", True))

    def fork(self, ranks: Sequence[int]) -> list[LocalRank]:
        """Start the script on ``ranks``. In their processes, this raises SystemExit once the script has ended."""
        first = len(self._ranks)
        for rank in () if self._interrupted and first else ranks:
            arena, (ours, theirs) = Arena(), Pipe()
            if (pid := os.fork()) == 0:
                self.lobby.close()
                for connection in (ours, *self._inherited):
                    connection.close()
                for other in self._ranks:
                    other.connection.close()
                    other.arena.close()
                signal.signal(signal.SIGINT, signal.default_int_handler)
                sys.exit(run_rank(self._spec, rank, theirs, arena, self._their_lobby))
            theirs.close()
            self._ranks.append(LocalRank(rank, pid, ours, arena))
        return self._ranks[first:]

    def admit(self) -> tuple[JoinRequest, LocalRank]:
        """Return the request of a process that the script has started, and the rank that it asks to be."""
        request, connection, arena = receive_request(self.lobby)
        self._ranks.append(LocalRank(request.rank, request.pid, connection, arena, forked=False))
        return request, self._ranks[-1]

    def stop(self) -> None:
        """Terminate the ranks that are still running, as torchrun does, and give all of them time to exit."""
        for rank in self._ranks:
            if rank.is_running and not self._interrupted:
                with suppress(ProcessLookupError):
                    os.kill(rank.pid, signal.SIGTERM)
        deadline = time.monotonic() + EXIT_SECONDS
        while time.monotonic() < deadline and not all(rank.has_ended() for rank in self._ranks):
            time.sleep(0.02)


def _list_torch_imports(spec: ScriptSpec) -> list[str]:
    """Return the modules of torch that the script imports at its top level."""
    try:
        statements = [] if spec.module else ast.parse(Path(spec.directory, spec.script).read_bytes()).body
    except OSError, SyntaxError, ValueError:
        return []
    names = [alias.name for node in statements if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in statements if isinstance(node, ast.ImportFrom)]
    return [name for name in names if name.startswith(("torch.distributed", "torch.nn", "torch.optim"))]
