"""The time that a rank computes in each phase of a step, without the time that it communicates or waits."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

#: The collectives that FSDP2 and ``simdist.optim`` call, under their names in all supported versions of torch.
_IN_PLACE = ("all_reduce", "reduce", "broadcast")
_WITH_OUTPUT = (
    "all_gather_single",
    "all_gather_into_tensor",
    "reduce_scatter_single",
    "reduce_scatter_tensor",
    "all_to_all_single",
)


def read_wall_clock(device: str) -> float:
    """Return the wall seconds at which the device has finished its queued work."""
    torch.get_device_module(device).synchronize()
    return time.perf_counter()


@contextmanager
def time_host() -> Iterator[list[float]]:
    """Yield a list that receives the block's CPU seconds in all threads. Threads that run at once count once."""
    seconds: list[float] = []
    cpu = time.process_time()
    wall = time.perf_counter()
    yield seconds
    seconds.append(min(time.process_time() - cpu, time.perf_counter() - wall))


class ComputeClock:
    """A clock that stops during collectives. On a CPU, it also stops while another process has the core.

    Args:
        is_alone: Whether the other ranks do not exist, so that a collective returns copies of this rank's data.

    Attributes:
        collectives: the CPU seconds of each collective in the latest step.
    """

    def __init__(self, device: str, is_alone: bool) -> None:
        self._read = time.thread_time if device == "cpu" else partial(read_wall_clock, device)
        self._is_alone = is_alone
        self._start = 0.0
        self._seconds: dict[str, float] = {}
        self.collectives: list[float] = []

    @contextmanager
    def time_step(self) -> Iterator[dict[str, float]]:
        """Make collectives blocking, and yield the seconds by phase, which :meth:`end_phase` fills in."""
        with ExitStack() as undo:
            for name in (*_IN_PLACE, *_WITH_OUTPUT):
                if (collective := getattr(dist, name, None)) is not None:
                    undo.callback(setattr, dist, name, collective)
                    setattr(dist, name, partial(self._run_untimed, collective, name in _WITH_OUTPUT))
            self._seconds = defaultdict(float)
            self.collectives = []
            self._start = self._read()
            yield self._seconds

    def end_phase(self, phase: str) -> None:
        """Add the time since the end of the previous phase to ``phase``."""
        now = self._read()
        self._seconds[phase] += now - self._start
        self._start = now

    def _run_untimed(self, collective: Callable[..., Any], has_output: bool, /, *args: Any, **kwargs: Any) -> Any:
        before = self._read()
        with time_host() as seconds:
            work = collective(*args, **kwargs)
            if work is not None:
                work.wait()
        self.collectives += seconds
        if self._is_alone and has_output:  # torch's fake backend may leave the output uninitialized
            output, source = (x.detach().view(-1) for x in (*args, *kwargs.values()) if isinstance(x, torch.Tensor))
            own = source.clone()
            for part in output.split(len(own)) if len(own) else ():
                part.copy_(own[: len(part)])
        self._start += self._read() - before
        return work
