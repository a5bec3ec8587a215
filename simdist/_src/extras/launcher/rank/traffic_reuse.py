"""Reuse of the memory traffic of passes and updates that repeat, so that they need no dispatch mode.

The dispatch mode runs Python code for every operator, which can take longer than a small model's kernels. Matmuls and
the script's code outside of modules are always counted. These counts show whether a step still repeats an earlier one.

Extra work that autograd does not record, as in a hook, goes unnoticed if it ends before the next recount.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch.utils._python_dispatch import _pop_mode_temporarily

from simdist._src.extras.launcher.rank.operator_counter import OperatorCounter
from simdist._src.extras.launcher.rank.traffic_counter import Traffic

#: The traffic is reused after this many equal counts, and is counted again at the given interval.
_EQUAL_COUNTS = 2
RECOUNT_INTERVAL = 20
_MAX_RECORDINGS = 4096

#: For each stretch between two collectives, the part of its work that is always counted, and its traffic.
_Recording = list[tuple[Hashable, Traffic]]


class TrafficReuse:
    """The counts of one thread's passes and updates, by the computation that preceded them in their step.

    Attributes:
        has_missed: Whether a pass turned out to differ after its traffic was reused. All later passes are counted.
    """

    def __init__(self, counter: OperatorCounter) -> None:
        self._counter = counter
        #: By key, a recording and how often in a row it has occurred.
        self._recordings: dict[Hashable, tuple[_Recording, int]] = {}
        self._history = 0
        self._running: _Recording | None = None
        self._reused: _Recording = []
        self._total = Traffic()
        self.has_missed = False

    @property
    def is_available(self) -> bool:
        """Whether a block can be reused now. The dispatch mode can be removed only if the script has none above it."""
        return not self.has_missed and self._running is None and torch._C._len_torch_dispatch_stack() == 1

    def take(self, products: Hashable) -> Traffic:
        """Return the counted or reused traffic since the last call, given the phase and matmuls of that stretch."""
        self._end_stretch(products)
        total = self._total
        self._total = Traffic()
        return total

    def end_step(self) -> None:
        """Forget the computation so far, which does not determine the next step."""
        self._history = 0

    def _end_stretch(self, work: Hashable) -> None:
        traffic = self._counter.traffic.take()
        if self._running is not None:
            if len(self._running) < len(self._reused):
                traffic = self._reused[len(self._running)][1]
            self._running.append((work, traffic))
        self._history = hash((self._history, work, *vars(traffic).values()))
        self._total += traffic

    @contextmanager
    def cover(self, subject: Hashable, may_branch: bool) -> Iterator[None]:
        """Count the block's traffic, or reuse that of earlier blocks with the same ``subject`` and history.

        Args:
            may_branch: Whether tensor values that the block reads may change its operators. It is then not reused.
        """
        self._end_stretch(tuple(self._counter.flops.items()))
        key = (self._history, subject)
        earlier, repeats = self._recordings.get(key, ([], 0))
        is_reused = repeats >= _EQUAL_COUNTS and repeats % RECOUNT_INTERVAL != 0
        self._reused = earlier if is_reused else []
        recording: _Recording = []
        self._running = recording
        reads = self._counter.traffic.value_reads
        first_node = torch._C._autograd._get_sequence_nr()
        try:
            with _pop_mode_temporarily() if is_reused else nullcontext():
                yield
            # Autograd numbers its nodes, which counts the differentiable operators at no cost.
            self._end_stretch((*self._counter.flops.items(), torch._C._autograd._get_sequence_nr() - first_node))
        finally:
            self._running = None
        if recording != earlier:
            self.has_missed = is_reused or repeats > _EQUAL_COUNTS
            repeats = 0
        if len(self._recordings) == _MAX_RECORDINGS:
            self._recordings.clear()
        has_branched = may_branch and self._counter.traffic.value_reads > reads
        self._recordings[key] = recording, 0 if has_branched else repeats + 1
