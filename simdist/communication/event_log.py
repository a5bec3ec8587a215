"""What workers that talk at different times asked for and reported, turn by turn: all that bytes and seconds need."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from simdist.communication.descriptors import WaveOps

#: a step that has ended, and the numbers that it reported
Reported: TypeAlias = "tuple[int, dict[str, Any]]"


class Turn(NamedTuple):
    """What a worker did when it could go on: it ended steps, and asked for a wave; ``ops`` None: its program ended."""

    reports: Sequence[Reported]
    ops: WaveOps | None


class Transcript:
    """The turns of every worker, in its own order; equal waves are stored once.

    Attributes:
        waves: the distinct ones.
        asked: per worker, the numbers of the waves that it asked for.
        reports: per worker, which steps had ended by which turn.
        ended: whose programs have.
    """

    def __init__(self, workers: int) -> None:
        self.waves: list[WaveOps] = []
        self._numbers: dict[WaveOps, int] = {}
        self.asked = [array("q") for _ in range(workers)]
        self.reports: list[dict[int, list[Reported]]] = [{} for _ in range(workers)]
        self.ended: set[int] = set()

    def add(self, worker: int, turn: Turn) -> None:
        """Write down a worker's next turn."""
        if turn.reports:
            self.reports[worker][len(self.asked[worker])] = list(turn.reports)
        if turn.ops is None:
            self.ended.add(worker)
            return
        self.asked[worker].append(self.number(turn.ops))

    def number(self, ops: WaveOps) -> int:
        """Return the number of a wave, a new one where it has none."""
        found = self._numbers.setdefault(ops, len(self.waves))
        if found == len(self.waves):
            self.waves.append(ops)
        return found

    def turn(self, worker: int, number: int) -> Turn | None:
        """Return a worker's turn by its number, from 0; None: it has not been written down."""
        asked = self.asked[worker]
        if number == len(asked) and worker not in self.ended:
            return None
        ops = self.waves[asked[number]] if number < len(asked) else None
        return Turn(self.reports[worker].get(number, ()), ops)
