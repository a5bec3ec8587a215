"""The ranks that one host forks, and the host's connection to each."""

from __future__ import annotations

import ast
import gc
import importlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from simdist.launcher.arena import Arena
from simdist.launcher.protocol import Call, Exit, ScriptSpec
from simdist.launcher.rank.main import run_rank

#: Imported before the fork, so that ranks share them. Every torch optimizer imports the compiler.
_PRELOADED = ("torch._dynamo", "torch.distributed.fsdp", "torch.distributed.tensor")


@dataclass
class LocalRank:
    """A forked rank, as a :class:`simdist.launcher.hub.RankPort`.

    Attributes:
        exited: Whether its :class:`Exit` has been received.
    """

    rank: int
    pid: int
    connection: Connection
    arena: Arena
    exited: bool = False

    def write(self, call: Call, output: Tensor) -> None:
        self.arena.view(call.offset, len(output), output.dtype).copy_(output)

    def reply(self, value: Any) -> None:
        with suppress(OSError):  # a rank that was killed is reported by receive()
            self.connection.send(value)

    def receive(self) -> Iterator[tuple[Any, Tensor | None]]:
        """Yield the messages that have arrived, each with a call's input. A rank that died yields an :class:`Exit`."""
        status = None
        with suppress(EOFError, OSError):
            while not self.exited and self.connection.poll():
                message = self.connection.recv()
                self.exited = isinstance(message, Exit)
                is_call = isinstance(message, Call)
                yield message, self._read_input(message) if is_call else None
            # The connection stays open while a data loader that the rank forked is alive.
            if self.exited or (status := os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is None:
                return
            if self.connection.poll():
                return
        status = status or os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        assert status is not None
        self.exited = True
        if status.si_code == os.CLD_EXITED:
            yield Exit(f"exited abruptly with status {status.si_status}"), None
        else:
            hint = ", perhaps for lack of memory" if status.si_status == signal.SIGKILL else ""
            yield Exit(f"died of {signal.Signals(status.si_status).name}{hint}"), None

    def _read_input(self, call: Call) -> Tensor:
        return self.arena.view(call.offset, sum(call.inputs), getattr(torch, call.dtype))


def fork_ranks(spec: ScriptSpec, ranks: range, inherited: Sequence[Connection] = ()) -> list[LocalRank]:
    """Start the script on ``ranks``. The caller must not have started threads or used torch's thread pool.

    Args:
        inherited: The host's own connections, which the ranks close.
    """
    for name in (*_PRELOADED, *_list_torch_imports(spec)):
        with suppress(ImportError):  # the script reports it, or the name is not a module
            importlib.import_module(name)
    gc.freeze()  # a collection would otherwise write to, and so copy, the pages of all objects
    started: list[LocalRank] = []
    for rank in ranks:
        arena, (ours, theirs) = Arena(), Pipe()
        sys.stdout.flush()
        if (pid := os.fork()) == 0:
            try:
                for connection in (ours, *inherited, *(other.connection for other in started)):
                    connection.close()
                run_rank(spec, rank, theirs, arena)
            finally:
                os._exit(0)
        theirs.close()
        started.append(LocalRank(rank, pid, ours, arena))
    return started


def stop_ranks(ranks: Sequence[LocalRank]) -> None:
    """Kill the ranks that are still running, and wait for all of them."""
    for rank in ranks:
        if not rank.exited:
            os.kill(rank.pid, signal.SIGKILL)
    for rank in ranks:
        os.waitpid(rank.pid, 0)


def _list_torch_imports(spec: ScriptSpec) -> list[str]:
    """Return the modules of torch that the script imports at its top level."""
    try:
        statements = [] if spec.module else ast.parse(Path(spec.directory, spec.script).read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return []
    names = [alias.name for node in statements if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in statements if isinstance(node, ast.ImportFrom)]
    return [name for name in names if name.startswith(("torch.distributed", "torch.nn", "torch.optim"))]
