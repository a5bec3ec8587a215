"""Programs that run beside the backward pass, and issue their collectives in an order that is equal on all ranks.

A run starts once the previous one has issued its last exchange, for which it does not wait. NCCL also needs one order
with the collectives of DDP and FSDP2. Its waits hold up only a stream, so on a GPU the caller waits for the issuing.
"""

from __future__ import annotations

import atexit
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from threading import Thread
from typing import Any

import torch

from simdist.optim.collectives import ProgramRun
from simdist.program.purity_checks import skip_purity_checks

_EXIT_SECONDS = 10
#: The latest run of any optimizer, if there is one.
_LATEST: list[Future[None]] = []


class OrderedRun:
    """A program on its own stream of ``device``, if that has streams."""

    def __init__(self, run: ProgramRun[Any], device: torch.device, lane: int) -> None:
        self.run = run
        self._device = device
        self._stream = _get_stream(device, lane) if device.type == "cuda" else None
        self._issued: Future[None] = Future()

    def start(self, exchanges: int | None) -> None:
        """Begin to run the program until it has issued so many exchanges between replicas, or to its end."""
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
        previous = [*_LATEST]
        _LATEST[:] = [self._issued]
        _wait_at_exit()
        # Unlike those of an executor, a daemon thread that waits for a lost rank does not keep the process alive.
        Thread(target=self._issue, args=(previous, exchanges), name="simdist bucket", daemon=True).start()
        if self._device.type != "cpu":
            wait_for_issuing()

    def _issue(self, previous: list[Future[None]], exchanges: int | None) -> None:
        wait(previous)
        skip_purity_checks()  # the first step, which never starts early, has passed them
        try:
            with torch.no_grad(), self._use_stream():
                self.run.advance(exchanges)
        except BaseException as error:  # finish raises it
            self._issued.set_exception(error)
        else:
            self._issued.set_result(None)

    def finish(self) -> None:
        """Run the rest of the program in this thread. Call :func:`wait_for_issuing` first."""
        self._issued.result()
        with self._use_stream():
            self.run.finish()
        if self._stream is not None:
            torch.cuda.current_stream(self._device).wait_stream(self._stream)

    def _use_stream(self) -> AbstractContextManager[object]:
        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)


def wait_for_issuing() -> None:
    """Wait until no started run will issue a collective from another thread."""
    wait(_LATEST)


@cache
def _get_stream(device: torch.device, lane: int) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@cache
def _wait_at_exit() -> None:
    """Let a script end after ``backward()``. A thread that returns from torch while Python shuts down would abort."""
    atexit.register(lambda: wait(_LATEST, _EXIT_SECONDS))
