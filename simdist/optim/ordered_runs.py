"""Optimizer updates that run concurrently with the backward pass, and issue collectives in one order on all ranks.

An update starts once the previous one has issued its last collective between replicas, without waiting for it to
complete. NCCL also requires a consistent order relative to the collectives of DDP and FSDP2, so on a GPU the calling
thread blocks until the update has issued its collectives. That is cheap, because waiting for an NCCL collective blocks
only a CUDA stream.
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
#: At most one future, which completes when the latest run of any optimizer has issued its collectives.
_LATEST: list[Future[None]] = []


class OrderedRun:
    """Runs the optimizer update ``run`` in a background thread, issuing its collectives after earlier updates' ones.

    On a GPU, ``lane`` is the index of the side CUDA stream to use.
    """

    def __init__(self, run: ProgramRun[Any], device: torch.device, lane: int) -> None:
        self.run = run
        self._device = device
        self._stream = _get_stream(device, lane) if device.type == "cuda" else None
        self._issued: Future[None] = Future()

    def start(self, exchanges: int | None) -> None:
        """Start the optimizer update in a background thread, and leave the remainder to :meth:`finish`.

        The thread issues the first ``exchanges`` sets of concurrent cross-replica collectives, or all of them if None.
        """
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
        previous = [*_LATEST]
        _LATEST[:] = [self._issued]
        _wait_at_exit()
        # Unlike an executor's threads, a daemon thread that waits for a lost rank does not keep the process alive.
        Thread(target=self._issue, args=(previous, exchanges), name="simdist bucket", daemon=True).start()
        if self._device.type != "cpu":
            wait_for_issuing()

    def _issue(self, previous: list[Future[None]], exchanges: int | None) -> None:
        wait(previous)
        skip_purity_checks()  # the first step, which never starts early, has already passed the checks
        try:
            with torch.no_grad(), self._use_stream():
                self.run.advance(exchanges)
        except BaseException as error:  # re-raised by finish()
            self._issued.set_exception(error)
        else:
            self._issued.set_result(None)

    def finish(self) -> None:
        """Complete, in this thread, the update begun in the background. Call :func:`wait_for_issuing` first."""
        self._issued.result()
        with self._use_stream():
            self.run.finish()
        if self._stream is not None:
            torch.cuda.current_stream(self._device).wait_stream(self._stream)

    def _use_stream(self) -> AbstractContextManager[object]:
        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)


def wait_for_issuing() -> None:
    """Wait until the background threads of all optimizer updates have issued (not completed) their collectives."""
    wait(_LATEST)


@cache
def _get_stream(device: torch.device, lane: int) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@cache
def _wait_at_exit() -> None:
    """Register an ``atexit`` wait for the background update thread, which could abort the process at shutdown."""
    atexit.register(lambda: wait(_LATEST, _EXIT_SECONDS))
