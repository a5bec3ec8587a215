"""Assembly of a step's record from several processes, each of which knows only the sizes of its own process groups."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import cycle, islice
from typing import Any, NamedTuple

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps, WaveOps, join_groups
from simdist._src.clock.communication.event_log import average_metrics
from simdist._src.engines.block_collectives import find_group_indices
from simdist._src.engines.lockstep import StepOutcome
from simdist._src.worker.program import MeshShape


class StepReport(NamedTuple):
    """One process's result of a step.

    Attributes:
        outcome: The metrics, without operations. Only the first process sends its observations.
        length: The number of waves in the step.
        changed: The waves that differ from those of the process's preceding step, by position.
    """

    outcome: StepOutcome
    length: int
    changed: dict[int, WaveOps]


class StepReporter:
    """The sender of one process's reports."""

    def __init__(self, is_first: bool) -> None:
        self._is_first = is_first
        self._before: StepOps = ()

    def report(self, outcome: StepOutcome) -> StepReport:
        """Return the report of the next step."""
        changed = {place: wave for place, wave in enumerate(outcome.ops) if self._before[place : place + 1] != (wave,)}
        self._before = outcome.ops
        observations = outcome.observations if self._is_first else []
        return StepReport(replace(outcome, ops=(), observations=observations), len(outcome.ops), changed)


class StepAssembler:
    """The receiver of the reports of all processes, which host the workers ``blocks``."""

    def __init__(self, mesh: MeshShape, blocks: Sequence[range]) -> None:
        self._mesh = mesh
        self._steps: dict[range, StepOps] = dict.fromkeys(blocks, ())
        self._received: list[deque[StepReport]] = [deque() for _ in blocks]

    def receive(self, reports: Sequence[Sequence[StepReport]]) -> list[StepOutcome]:
        """Take each process's next reports, and return the outcomes of the steps that all have now reported."""
        for queue, new in zip(self._received, reports, strict=True):
            queue.extend(new)
        complete = min(map(len, self._received))
        return [self.assemble([queue.popleft() for queue in self._received]) for _ in range(complete)]

    def assemble(self, reports: Sequence[StepReport]) -> StepOutcome:
        """Return the outcome of the next step, given each process's report."""
        metrics: list[Mapping[str, Any]] = []
        for (workers, before), (outcome, length, changed) in zip(self._steps.items(), reports, strict=True):
            self._steps[workers] = tuple(changed.get(place) or before[place] for place in range(length))
            # A cohort has one report for all its workers.
            metrics += islice(cycle(outcome.worker_reports), len(workers))
        first = reports[0].outcome
        return replace(first, report=first.report | average_metrics(metrics), ops=_join_steps(self._mesh, self._steps))


def _join_steps(mesh: MeshShape, steps: Mapping[range, StepOps]) -> StepOps:
    """Return the record of a step, given that of each process by its workers."""
    first, *others = steps.values()
    if others.count(first) == len(others):
        return first

    def join(ops: Sequence[Any]) -> Any:
        if not isinstance(ops[0], CollectiveOp):
            return ops[0]
        by_group = {
            index: op.select_group(index)
            for workers, op in zip(steps, ops, strict=True)
            for index in find_group_indices(mesh, op.axis, workers)
        }
        return join_groups([by_group[index] for index in range(len(by_group))])

    return tuple(
        waves[0] if waves.count(waves[0]) == len(waves) else tuple(map(join, zip(*waves, strict=True)))
        for waves in zip(*steps.values(), strict=True)
    )
