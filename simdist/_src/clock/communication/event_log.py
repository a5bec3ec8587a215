"""The per-worker log of requests and metrics in an asynchronous run, sufficient to recompute bytes and time."""

from __future__ import annotations

import math
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from numbers import Real
from typing import Any, NamedTuple, TypeAlias

from simdist._src.clock.communication.descriptors import WaveOps

#: A completed step and its metrics.
StepMetrics: TypeAlias = "tuple[int, dict[str, Any]]"
#: The metric of a launched script with the number of a DDP hook's warm-up steps that a step stands for.
WARMUP_COLUMN = "hook_warmup_steps"


class WorkerTurn(NamedTuple):
    """What an asynchronous worker reports and requests from being resumed until it blocks again.

    Attributes:
        reports: the training steps that it completed, with their metrics.
        ops: the compute and communication requests that it issued together, or None if its program finished.
    """

    reports: Sequence[StepMetrics]
    ops: WaveOps | None


class EventLog:
    """An ordered log of each worker's requests and completed steps in an asynchronous run.

    Requests issued together form a wave, and identical waves are stored once.

    Attributes:
        waves: the distinct waves.
        wave_indices: for each worker, the indices of the waves that it issued.
        reports: for each worker, the completed steps keyed by the number of waves that it had issued before.
        ended: the workers whose programs have finished.
        in_flight: if the steps repeat without end, as the steady period of a plan does, the messages that earlier
            periods have left to be received, by (sender, receiver, tag). Otherwise None.
    """

    def __init__(self, workers: int) -> None:
        self.waves: list[WaveOps] = []
        self._indices: dict[WaveOps, int] = {}
        self.wave_indices = [array("q") for _ in range(workers)]
        self.reports: list[dict[int, list[StepMetrics]]] = [{} for _ in range(workers)]
        self.ended: set[int] = set()
        self.in_flight: Counter[tuple[int | None, int, str | None]] | None = None

    def add(self, worker: int, turn: WorkerTurn) -> None:
        """Append the steps that a worker completed, and the requests that it issued, since it was last resumed."""
        self.add_reports(worker, turn.reports)
        if turn.ops is None:
            self.ended.add(worker)
            return
        self.wave_indices[worker].append(self.intern_wave(turn.ops))

    def add_reports(self, worker: int, reports: Sequence[StepMetrics]) -> None:
        """Append steps that a worker completed after its last logged wave."""
        if reports:
            self.reports[worker].setdefault(len(self.wave_indices[worker]), []).extend(reports)

    def intern_wave(self, ops: WaveOps) -> int:
        """Return the index in ``waves`` of a set of requests issued together, appending the set if it is new."""
        index = self._indices.setdefault(ops, len(self.waves))
        if index == len(self.waves):
            self.waves.append(ops)
        return index

    def iter_steps(self, worker: int) -> Iterator[tuple[int, Sequence[int]]]:
        """Yield each step that a worker completed, with the indices of the waves that it issued in the step."""
        first = 0
        for end, reports in self.reports[worker].items():
            for step, _ in reports:
                yield step, self.wave_indices[worker][first:end]
                first = end

    def get_turn(self, worker: int, number: int) -> WorkerTurn | None:
        """Return what a worker did after its ``number``-th resumption (from 0), or None if not recorded yet."""
        issued = self.wave_indices[worker]
        if number == len(issued) and worker not in self.ended:
            return None
        ops = self.waves[issued[number]] if number < len(issued) else None
        return WorkerTurn(self.reports[worker].get(number, ()), ops)


def average_metrics(reports: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the mean of each metric over the workers that report it, which does not depend on their order."""
    values: dict[str, list[Any]] = defaultdict(list)
    for report in reports:
        for name, value in report.items():
            if value is not None:
                values[name].append(value)
    return {name: _average(samples) for name, samples in values.items()}


def _average(values: list[Any]) -> Any:
    # Keep a value on which all workers agree bitwise unchanged.
    if not all(isinstance(value, Real) for value in values) or len(set(values)) == 1:
        return values[0]
    return math.fsum(values) / len(values) if all(map(math.isfinite, values)) else sum(values)
