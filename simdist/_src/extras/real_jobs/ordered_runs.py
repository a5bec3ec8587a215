"""Optimizer updates that run concurrently with the backward pass, and issue collectives in one order on all ranks.

Each bucket of parameters is updated in a background thread. A bucket starts once the previous bucket has issued (not
completed) its last collective between replicas. NCCL also requires a consistent order relative to the collectives of
DDP and FSDP2. On a GPU, the backward thread therefore blocks until the bucket has issued its collectives. That is
cheap, because waiting for an NCCL collective blocks only a CUDA stream.

The fragments of Streaming DiLoCo are sent in the same way. They have a queue of their own, since they outlast a step.
"""

from __future__ import annotations

import atexit
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from threading import Thread
from typing import Any, Literal, TypeAlias

import torch

from simdist._src.extras.real_jobs.collectives import ProgramRun
from simdist._src.worker.program.purity_checks import skip_purity_checks

_EXIT_SECONDS = 10
Queue: TypeAlias = Literal["bucket", "fragment"]
#: At most one future per queue, which completes when the latest run of any optimizer has issued its collectives.
_LATEST: dict[Queue, list[Future[None]]] = {"bucket": [], "fragment": []}


class OrderedRun:
    """Runs ``run``, the optimizer update of one bucket of parameters, in a background thread.

    Updates issue their collectives in start order. On a GPU, ``stream_index`` selects the side CUDA stream.
    """

    def __init__(self, run: ProgramRun[Any], device: torch.device, stream_index: int) -> None:
        self.run = run
        self._device = device
        self._stream = _get_stream(device, stream_index) if device.type == "cuda" else None
        self._issued: Future[None] = Future()

    def start(self, exchanges: int | None, queue: Queue = "bucket", uses_gloo: bool = False) -> None:
        """Start the optimizer update in a background thread. Call :meth:`finish` later to complete the update.

        ``exchanges`` limits how many rounds of collectives between replicas the thread issues. None sets no limit.
        ``uses_gloo`` says that the collectives block the thread even on a GPU, and need no order with other groups.
        """
        if self._stream is not None:
            self._stream.wait_stream(torch.cuda.current_stream(self._device))
        previous = _LATEST[queue]
        _LATEST[queue] = [self._issued]
        _wait_at_exit()
        # Unlike an executor's threads, a daemon thread that waits for a lost rank does not keep the process alive.
        Thread(target=self._issue, args=(previous, exchanges), name=f"simdist {queue}", daemon=True).start()
        if self._device.type != "cpu" and not uses_gloo:
            wait_for_issuing(queue)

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
        """Run the rest of the background optimizer update in the calling thread.

        To keep collectives in order, first wait for all background threads with :func:`wait_for_issuing`.
        """
        self._issued.result()
        with self._use_stream():
            self.run.finish()
        if self._stream is not None:
            torch.cuda.current_stream(self._device).wait_stream(self._stream)

    def _use_stream(self) -> AbstractContextManager[object]:
        return nullcontext() if self._stream is None else torch.cuda.stream(self._stream)


def wait_for_issuing(queue: Queue = "bucket") -> None:
    """Wait until the background threads of all updates in ``queue`` have issued their collectives."""
    wait(_LATEST[queue])


@cache
def _get_stream(device: torch.device, stream_index: int) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


@cache
def _wait_at_exit() -> None:
    """Wait at exit for the optimizer's background threads. A running thread could abort the process at shutdown."""
    atexit.register(lambda: wait([*_LATEST["bucket"], *_LATEST["fragment"]], _EXIT_SECONDS))
