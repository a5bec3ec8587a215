"""Who computes what in each round of gradient coding, and when a round may end.

A *job* is the gradient of one step. Job t starts in round t and is decoded after round t + ``delay``. It consists of
*parts*, each a set of micro-batches with its own code, and a *task* is one worker's coded result for a part. The
sequential schemes are those of Krishnan, Ebrahimi and Khisti, "Sequential Gradient Coding for Straggler Mitigation"
(ICLR 2023).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from simdist._src.extras.catalog.schedules.robust.gradient_codes import FractionalRepetition, GradientCode

#: Builds a code from the numbers of workers and stragglers.
CodeFactory: TypeAlias = Callable[[int, int], GradientCode]
#: Maps a job and a part to the workers whose results have arrived.
Delivered: TypeAlias = Callable[[int, int], Collection[int]]
#: The workers that missed each round so far, ending with the current round.
Pattern: TypeAlias = Sequence[Collection[int]]


class Task(NamedTuple):
    """A part of a job. Jobs count from 1 and parts from 0."""

    job: int
    part: int


class Part(NamedTuple):
    """A code, and the relative size of the data that it covers."""

    code: GradientCode
    size: int


@dataclass(frozen=True)
class BurstyModel:
    """The (B, W, lambda)-bursty straggler model.

    Any ``window`` (W) consecutive rounds have at most ``stragglers`` (lambda) distinct stragglers, and within them each
    worker straggles only in a span of ``burst`` (B) rounds.
    """

    burst: int
    window: int
    stragglers: int

    def admits(self, rounds: Pattern) -> bool:
        """Return whether at most ``window`` consecutive rounds conform to the model."""
        first: dict[int, int] = {}
        for index, late in enumerate(rounds):
            if any(index - first.setdefault(worker, index) >= self.burst for worker in late):
                return False
        return len(first) <= self.stragglers


class CodingScheme(ABC):
    """Base class for the assignment of tasks to n workers.

    Attributes:
        parts: The parts of every job.
        delay: Rounds after its first by which a job can be decoded.
        window: Number of rounds, up to the current one, that :meth:`tolerates` looks at.
    """

    parts: tuple[Part, ...]
    delay = 0
    window = 1

    @property
    def size(self) -> int:
        """The number of equal shares into which the parts divide a chunk of data."""
        return sum(part.size for part in self.parts)

    @property
    def load(self) -> float:
        """The fraction of a job's data that a worker processes in a round without repeated tasks."""
        return sum(size * (code.stragglers + 1) / code.workers for code, size in self.parts) / self.size

    @abstractmethod
    def assign(self, round: int, worker: int, delivered: Delivered) -> list[Task]:
        """Return a worker's tasks in ``round``. The caller drops those of jobs after the last."""

    @abstractmethod
    def tolerates(self, pattern: Pattern) -> bool:
        """Return whether the current round may end without its late workers, if all earlier rounds could."""


class SingleRound(CodingScheme):
    """Plain gradient coding, in which each round completes its job."""

    def __init__(self, code: GradientCode) -> None:
        self.code, self.parts = code, (Part(code, 1),)

    def assign(self, round: int, worker: int, delivered: Delivered) -> list[Task]:
        return [Task(round, 0)]

    def tolerates(self, pattern: Pattern) -> bool:
        return self.code.can_decode(set(range(self.code.workers)).difference(pattern[-1]))


class SelectiveRepeat(CodingScheme):
    """SR-SGC: a code for s = ceil(B lambda / (W - 1 + B)) stragglers; any beyond s repeat their task B rounds later.

    B must divide W - 1. Each window may conform to the bursty model, or have at most s stragglers in every round.
    """

    def __init__(self, workers: int, model: BurstyModel, build_code: CodeFactory) -> None:
        self.model, self.delay, self.window = model, model.burst, model.window
        self.code = build_code(workers, -(-model.burst * model.stragglers // (model.window - 1 + model.burst)))
        self.parts = (Part(self.code, 1),)

    def assign(self, round: int, worker: int, delivered: Delivered) -> list[Task]:
        due = round - self.delay
        missing = sorted(set(range(self.code.workers)).difference(delivered(due, 0))) if due >= 1 else []
        repeats = worker in missing[: max(0, len(missing) - self.code.stragglers)]
        return [Task(due if repeats else round, 0)]

    def tolerates(self, pattern: Pattern) -> bool:
        rounds = pattern[-self.window :]
        return self.model.admits(rounds) or all(len(late) <= self.code.stragglers for late in rounds)


class Multiplexed(CodingScheme):
    """M-SGC: W - 1 large uncoded parts, which are repeated if missed, and B small parts coded for lambda stragglers.

    Part m of job t is due in round t + m. A worker that has missed an uncoded part repeats it in place of a coded one.
    If all workers may straggle (lambda = n), there are no coded parts.
    """

    def __init__(self, workers: int, model: BurstyModel, build_code: CodeFactory) -> None:
        self.model, self.delay, self.window = model, model.window - 2 + model.burst, model.window
        coded = (Part(build_code(workers, model.stragglers), 1),) * model.burst if model.stragglers < workers else ()
        uncoded = Part(FractionalRepetition(workers, 0), model.stragglers + 1 if coded else 1)
        self.parts = (uncoded,) * (model.window - 1) + coded

    def assign(self, round: int, worker: int, delivered: Delivered) -> list[Task]:
        tasks, uncoded = [], self.window - 1
        for slot in range(min(round, self.delay + 1)):
            job = round - slot
            missed = [part for part in range(uncoded) if slot >= uncoded and worker not in delivered(job, part)]
            if missed or slot < len(self.parts):
                tasks.append(Task(job, missed[0] if missed else slot))
        return tasks

    def tolerates(self, pattern: Pattern) -> bool:
        return self.model.admits(pattern[-self.window :])
