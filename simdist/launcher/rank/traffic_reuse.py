"""Reuse of the memory traffic of backward passes and updates that repeat, so that they need no dispatch mode.

The dispatch mode runs Python code for every operator, which can take longer than a small model's kernels. Forward
passes and the script's own code are always counted. Their counts identify the backward pass or update that follows.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch.utils._python_dispatch import _pop_mode_temporarily

from simdist.launcher.rank.traffic_counter import Traffic, TrafficCounter

#: The traffic is reused after this many equal counts, and is counted again at the given interval.
_EQUAL_COUNTS = 2
RECOUNT_INTERVAL = 20
_MAX_RECORDINGS = 256

#: For each stretch between two collectives, its phase and matmuls, which are always counted, and its traffic.
_Recording = list[tuple[Hashable, Traffic]]


class TrafficReuse:
    """The counts of one thread's backward passes and updates, by the computation that preceded them in their step.

    Attributes:
        has_missed: Whether a pass turned out to differ after its traffic was reused. All later passes are counted.
    """

    def __init__(self, counter: TrafficCounter) -> None:
        self._counter = counter
        #: By key, a recording and how often in a row it has occurred.
        self._recordings: dict[Hashable, tuple[_Recording, int]] = {}
        self._history = 0
        self._running: _Recording | None = None
        self._reused: _Recording = []
        self.has_missed = False

    def take(self, products: Hashable) -> Traffic:
        """Return the counted or reused traffic since the last call, given the phase and matmuls of that stretch."""
        traffic = self._counter.take()
        if self._running is not None:
            if len(self._running) < len(self._reused):
                traffic = self._reused[len(self._running)][1]
            self._running.append((products, traffic))
        self._history = hash((self._history, products, *vars(traffic).values()))
        return traffic

    def end_step(self) -> None:
        """Forget the computation so far, which does not determine the next step."""
        self._history = 0

    @contextmanager
    def cover(self, subject: Hashable) -> Iterator[None]:
        """Count the block's traffic, or reuse that of earlier blocks with the same ``subject`` and history.

        The block must end with a call of :meth:`take`.
        """
        # The launch's dispatch mode can be removed only if no mode of the script is above it.
        if self.has_missed or self._running is not None or torch._C._len_torch_dispatch_stack() != 1:
            yield
            return
        key = (self._history, subject)
        earlier, repeats = self._recordings.get(key, ([], 0))
        is_reused = repeats >= _EQUAL_COUNTS and repeats % RECOUNT_INTERVAL != 0
        self._reused = earlier if is_reused else []
        recording: _Recording = []
        self._running = recording
        try:
            with _pop_mode_temporarily() if is_reused else nullcontext():
                yield
        finally:
            self._running = None
        if recording != earlier:
            self.has_missed = is_reused or repeats > _EQUAL_COUNTS
            repeats = 0
        if len(self._recordings) == _MAX_RECORDINGS:
            self._recordings.clear()
        self._recordings[key] = recording, repeats + 1
