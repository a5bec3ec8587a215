"""The interface of a recording, whether or not its workers ran in lockstep, and of its replay on one network."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from simdist._src.clock.communication.descriptors import StepOps, WaveOps
from simdist._src.clock.communication.ledger import Ledger, LedgerEntry
from simdist._src.clock.network.network import Network
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.event.types import Op
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.operation_log import Recording
from simdist._src.runs.storage.perfetto import PerfettoTrace
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.schemas import Column
from simdist._src.worker.program.mesh_shape import MeshShape

#: The most that one estimate simulates, in tasks of single workers whose transfers share links: a few seconds.
#: Time spent is no budget, because a result must not depend on the machine or on what a process has cached.
WORK_BUDGET = 100_000
#: Tasks fuse about so many operations.
_OPERATIONS_PER_TASK = 2


class Sample(NamedTuple):
    """The size of the sample behind a mean period: the number of draws, and the periods that count in each."""

    draws: int
    periods: int


@dataclass(frozen=True)
class ReplayOptions:
    """What a replay simulates and may reuse.

    Attributes:
        shortcuts: whether equal micro-batches and symmetric workers stand for each other, where the simulation shows
            that they can. Bytes stay the same, but times are rounded differently, so stored runs take no shortcuts.
        shared: results from networks that differ from this one only in their link rates.
        simulator: the step-time model of these settings, if it has already been built.
        trace: receives the first steps. It needs a replay without shortcuts.
        last_step: the step after which the replay may end.
        is_cut_off: whether the recording may end in the middle of a step, as that of a stopped run does.
        after: the lockstep replay that this one continues on another mesh.
        follows: whether :attr:`Replay.timelines` will be read.
        budget: the work after which the replay of a cycle answers with its uncertainty.
        sample: the draws of a cycle with stragglers or varying links, if not as many as its mean needs.
        samples_rates: whether steps that are no cycle also take only a sample of link rates that change very often.
    """

    shortcuts: bool = False
    shared: SharedResults | None = None
    simulator: StepSimulator | None = None
    trace: PerfettoTrace | None = None
    last_step: int | None = None
    is_cut_off: bool = False
    after: Replay | None = None
    follows: bool = False
    budget: float = WORK_BUDGET
    sample: Sample | None = None
    samples_rates: bool = False


class OpSpan(NamedTuple):
    """The start and end of one operation, in seconds from the start of its step."""

    wave: int
    op: Op
    begin: float
    end: float


@dataclass(frozen=True, eq=False)
class StepTimeline:
    """One step of the busiest worker. Consecutive equal steps may share this object.

    Attributes:
        start, end: when the worker starts and ends the step, on the scale of ``spans``.
        collectives: the number of collectives on each mesh axis. Fused collectives count once.
    """

    spans: Sequence[OpSpan]
    start: float
    end: float
    collectives: Mapping[str, int]

    def scale(self, factor: float) -> StepTimeline:
        """Return the step with all its times multiplied by ``factor``."""
        if factor == 1:
            return self
        spans = [OpSpan(wave, op, factor * begin, factor * end) for wave, op, begin, end in self.spans]
        return StepTimeline(spans, factor * self.start, factor * self.end, self.collectives)


class Replay(ABC):
    """The times of a recording on one network. Everything but ``columns`` is derived when it is first read.

    Attributes:
        columns: the time columns of ``steps.parquet``.
        buckets: by simulated step, from 1, the number that ``overlap.buckets: auto`` took, if it took one.
        error_seconds: by how much the duration of a steady period is uncertain.
        is_settled: False for the mean of periods whose times never came to repeat.
        sample: the draws behind such a mean, if stragglers or varying links are the reason.
        work: what simulating the steps or the draws took, in the unit of ``WORK_BUDGET``.
    """

    columns: dict[str, list[float]]
    network: Network
    buckets: Mapping[int, int]
    error_seconds = 0.0
    is_settled = True
    sample: Sample | None = None
    work = 0.0

    @property
    def seconds(self) -> float:
        """The time at which the last step ends."""
        ends = self.columns["simulated_seconds"]
        return ends[-1] if ends else 0.0

    @property
    def step_seconds(self) -> float:
        """The mean duration of a step."""
        return self.seconds / len(self.columns["simulated_seconds"])

    @property
    def step_error(self) -> float:
        """The uncertainty of ``step_seconds`` if that is the mean of a sample, and otherwise zero."""
        return 0.0 if self.is_settled else self.error_seconds / len(self.columns["simulated_seconds"])

    @property
    @abstractmethod
    def ledger(self) -> Ledger:
        """All transfers, with their times."""

    @abstractmethod
    def list_ends(self) -> Column:
        """Return when each worker and the last transfer end each step; shape [steps, workers + 1]."""

    @property
    @abstractmethod
    def timelines(self) -> list[StepTimeline]:
        """The operations of the busiest worker in each step, with their times."""

    def list_arrivals(self) -> Column:
        """Return a time by which each step and the transfers of all steps up to it have ended, or infinity: [steps]."""
        return np.maximum.accumulate(self.list_ends().max(axis=1))

    def list_overlaps(self) -> Column:
        """Return the seconds for which each step runs beside the next without competing for links: [steps]."""
        return np.zeros(len(self.columns["simulated_seconds"]))

    def list_transfers(self) -> Sequence[Sequence[LedgerEntry]]:
        """Return the ledger's entries of each step. Equal steps may share one object."""
        transfers: list[list[LedgerEntry]] = [[] for _ in self.columns["simulated_seconds"]]
        steps, entries, indices = self.ledger.index_rows()
        for step, index in zip(steps, indices, strict=True):
            transfers[step - 1].append(entries[index])
        return transfers

    def list_sent(self) -> list[int]:
        """Return the bytes that all workers send in each step."""
        by_step = self.ledger.sum_bytes_by_step()
        return [by_step[step] for step in range(1, len(self.columns["simulated_seconds"]) + 1)]

    def release(self) -> None:  # noqa: B027 - not abstract: a replay may hold nothing large
        """Free the memory that only further simulation needs."""


class ClockReplay(Replay):
    """A replay with the times that a clock gave to consecutive steps."""

    @cached_property
    def ledger(self) -> Ledger:
        return self.build_ledger(range(len(self.columns["simulated_seconds"])), 0.0)

    @abstractmethod
    def build_ledger(self, steps: range, origin: float) -> Ledger:
        """Return the transfers of the steps with these indices, numbered from 1 and timed from ``origin`` seconds."""


class RecordedSteps(ABC):
    """The operations that the workers of a run issued, step by step."""

    #: Whether some workers can be many steps ahead of others.
    lets_workers_drift = False

    @property
    @abstractmethod
    def stored(self) -> Recording:
        """The form in which ``program.json`` holds them."""

    @property
    @abstractmethod
    def is_cycle(self) -> bool:
        """Whether the steps come from :meth:`select_cycle`."""

    @property
    @abstractmethod
    def busiest_ops(self) -> Sequence[StepOps]:
        """The operations in each step of the worker that computes the most."""

    @abstractmethod
    def count_steps(self) -> int:
        """Return the number of steps that any worker completed."""

    @abstractmethod
    def count_first_operations(self) -> int:
        """Return the number of operations in the first worker's first step."""

    @abstractmethod
    def identify_steps(self) -> Sequence[Hashable]:
        """Return a key for each step that is equal for steps in which every worker issues the same operations."""

    @abstractmethod
    def repeat(self, repetition: Repetition) -> RecordedSteps:
        """Return the recording in which the cycle of ``repetition`` is repeated."""

    @abstractmethod
    def select(self, steps: Sequence[int]) -> RecordedSteps:
        """Return a recording of the steps with these numbers, from 1, which may repeat.

        Messages from earlier steps count as received, and those for later steps are received at the end.
        """

    @abstractmethod
    def select_cycle(self, steps: Sequence[int]) -> RecordedSteps:
        """Like :meth:`select`, but the steps repeat without end, so that a replay gives their steady state."""

    @abstractmethod
    def sum_by_step(self, measure: Callable[[WaveOps], float], workers: Sequence[int]) -> Column:
        """Return the sum of ``measure`` over the waves of each step: [steps, workers], or [steps, 1] if all agree."""

    @abstractmethod
    def sum_useful_seconds(self, model: ComputeModel, mesh: MeshShape) -> float:
        """Return the seconds in forward and backward passes: the busiest worker's, or the mean of a pipeline's."""

    def estimate_work(self, workers: int) -> float:
        """Return the work of a step that each worker simulates on its own, in the unit of ``WORK_BUDGET``."""
        return workers * max(1, self.count_first_operations()) / _OPERATIONS_PER_TASK

    def count_least_periods(self, mesh: MeshShape) -> int:
        """Return the fewest periods of a cycle that can show its steady state."""
        return 1

    @abstractmethod
    def repeat_cycle(self, conditions: HasTimingConfig, options: ReplayOptions) -> Callable[[int], ClockReplay]:
        """Return a function that simulates at least so many periods of a cycle, and more with every call."""

    @abstractmethod
    def simulate(self, conditions: HasTimingConfig, options: ReplayOptions) -> ClockReplay:
        """Return the times of the steps, which start on an idle network and occur once."""
