"""Coordinate search over hyperparameter grids. It works on losses only and does not run anything itself.

The keys are searched in the given order while the others stay at their best values so far. The first pass tries each
key's whole grid, extending it geometrically while the best value lies at an edge. Later passes try only the neighbors
of the best configuration, until none improves it or the budget is spent. Within the budget, the chosen value of every
key is therefore bracketed by worse ones.

With decoupled weight decay, the effective decay is ``lr * weight_decay``. If both keys are searched, ``weight_decay``
is scaled inversely with ``lr``, and its grid values are those used at the middle learning rate of the ``lr`` grid.

Each grid value first runs on one seed. It skips the other seeds if its loss exceeds the best by more than
:data:`PRUNE_MARGIN` times the best run's loss reduction since step 1, which is far more than the variation between
seeds.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from simdist._src.extras.studies.grid import TuningGrid

#: Pruning margin on the first seed, as a fraction of the best run's loss reduction.
PRUNE_MARGIN = 0.1
_LR, _DECAY = ".lr", ".weight_decay"


class RunLosses(NamedTuple):
    """The final loss of a run (infinite if it diverged) and its first-step loss (infinite if not finite or unknown)."""

    loss: float
    first: float


@dataclass
class TuningTrial:
    """One hyperparameter configuration and its result on each seed tried so far."""

    changes: dict[str, Any]
    results: dict[int, RunLosses] = field(default_factory=dict)

    @property
    def loss(self) -> float:
        """The mean final loss over the seeds tried."""
        return sum(run.loss for run in self.results.values()) / len(self.results)


@dataclass(frozen=True)
class SearchResult:
    """The result of a hyperparameter search.

    Attributes:
        chosen: the best trial.
        bracketed: for each key, whether the values next to the chosen one were tried, if only with earlier values
            of the other keys.
    """

    chosen: TuningTrial
    bracketed: dict[str, bool]


#: Yields batches of (trial, seed) pairs to run, and receives their results in the same order.
_SearchSteps = Generator[list[tuple[TuningTrial, int]], Sequence[RunLosses]]


class _Point(dict[str, Any]):
    """A hashable point in the search space: one grid value per key."""

    def moved(self, key: str, value: Any) -> _Point:
        return _Point({**self, key: value})

    def __hash__(self) -> int:  # type: ignore[override] # instances are never mutated
        return hash(repr(self))


class CoordinateSearch:
    """An ask-and-tell coordinate search: run the trials in ``asked``, then pass their results to :meth:`answer`.

    Args:
        grids: the grid of each key, most important key first.
        seeds: the seeds on which each configuration is tried.
        trials: maximum number of configurations.
        start: the values at which to begin. By default these are the middle of each numeric grid.

    Attributes:
        asked: the (trial, seed) pairs to run next; empty once the search has finished.
        result: the result, or None until the search has finished.
    """

    def __init__(
        self, grids: Mapping[str, TuningGrid], seeds: Sequence[int], trials: int, start: Mapping[str, Any] = {}
    ) -> None:
        grids = {key: grid.center_on(start[key]) if key in start else grid for key, grid in grids.items()}
        self._grids = grids
        self._seeds = seeds
        self._budget = self._budget_left = trials
        self._axes = {key: list(grid.values) for key, grid in grids.items()}
        middle = {key: (len(grid.values) - 1) // 2 if grid.is_numeric else 0 for key, grid in grids.items()}
        self._best = _Point({key: start.get(key, grids[key].values[index]) for key, index in middle.items()})
        self._middle = dict(self._best)
        self._trials: dict[_Point, TuningTrial] = {}
        self._generator = self._run()
        self.result: SearchResult | None = None
        self.asked = next(self._generator)

    @property
    def run_count_range(self) -> tuple[int, int]:
        """The planned number of runs (each initial grid value once on every seed), and the most the budget allows."""
        first = 1 + sum(len(grid.values) - 1 for grid in self._grids.values())
        return first * len(self._seeds), self._budget * len(self._seeds)

    @property
    def remaining_runs(self) -> tuple[int, int]:
        """The runs left after those in ``asked``, as (number if the initial grids suffice, maximum within budget)."""
        if self.result is not None:
            return 0, 0
        first, most = self.run_count_range
        pending = {id(trial): trial for trial, _ in self.asked}.values()
        seeds = sum(len(self._seeds) - len(trial.results) for trial in pending) - len(self.asked)
        started = len(self._trials) * len(self._seeds)
        return max(0, first - started) + seeds, max(0, most - started) + seeds

    @property
    def trials(self) -> list[TuningTrial]:
        """All trials that have run or are pending, in order of creation."""
        return list(self._trials.values())

    def answer(self, ended: Sequence[RunLosses]) -> None:
        """Record the results of the pending runs, given in the order of ``asked``, and advance the search."""
        try:
            self.asked = self._generator.send(ended)
        except StopIteration:
            self.asked = []

    def _run(self) -> _SearchSteps:
        reserved = sum(len(grid.values) - 1 for grid in self._grids.values())
        for key, grid in self._grids.items():
            reserved -= len(grid.values) - 1  # Budget reserved for the first pass over the remaining keys.
            yield from self._try([self._best.moved(key, value) for value in grid.values])
            yield from self._descend(key, reserved)
        before = None
        while before != self._best:
            before = self._best
            for key in self._grids:
                yield from self._descend(key, 0)
        self.result = SearchResult(self._trials[self._best], {key: self._is_bracketed(key) for key in self._grids})

    def _is_bracketed(self, key: str) -> bool:
        tried = [point[key] for point in self._trials]
        return all(point[key] in tried for point in self._untried_neighbors(key))

    def _descend(self, key: str, spare: int) -> _SearchSteps:
        """Move one hyperparameter toward lower loss until its best value beats both neighbors or trials run out.

        Args:
            spare: number of trials to reserve for other keys.
        """
        while True:
            line = [self._best.moved(key, value) for value in self._axes[key]]
            # A key without an effect keeps its value, but a search in which all trials diverge moves to lower ones.
            kept = [self._best] * math.isfinite(self._trials[self._best].loss)
            tried = (point for point in (*kept, *line) if point in self._trials)
            self._best = min(tried, key=lambda point: self._trials[point].loss)
            best = self._trials[self._best]
            if math.isfinite(best.loss) and (rest := [seed for seed in self._seeds if seed not in best.results]):
                # A pruned trial is now the best, so run its remaining seeds.
                best.results.update(zip(rest, (yield [(best, seed) for seed in rest]), strict=True))
                continue
            missing = self._untried_neighbors(key)[: max(0, self._budget_left - spare)]
            if not missing:
                return
            yield from self._try(missing)

    def _untried_neighbors(self, key: str) -> list[_Point]:
        """Return the untried neighbors of the best point along a key (all untried values if it is categorical)."""
        grid, axis = self._grids[key], self._axes[key]
        neighbors = axis
        if grid.is_numeric:
            index = axis.index(self._best[key])
            if index == 0 and (lower := grid.extrapolate(axis[1], axis[0])) is not None:
                axis.insert(0, lower)
                index += 1
            if index == len(axis) - 1 and (upper := grid.extrapolate(axis[-2], axis[-1])) is not None:
                axis.append(upper)
            neighbors = axis[max(0, index - 1) : index + 2]
        return [point for value in neighbors if (point := self._best.moved(key, value)) not in self._trials]

    def _try(self, points: Sequence[_Point]) -> _SearchSteps:
        new = {point: TuningTrial(self._changes(point)) for point in points if point not in self._trials}
        self._budget_left -= len(new)
        self._trials |= new
        active = list(new.values())
        # Neighbors of the best are rarely pruned, so small batches run all their seeds in parallel.
        rounds = (self._seeds[:1], self._seeds[1:]) if len(new) > 2 else (self._seeds,)
        for seeds in rounds:
            asked = [(trial, seed) for trial in active for seed in seeds]
            if asked:
                for (trial, seed), ended in zip(asked, (yield asked), strict=True):
                    trial.results[seed] = ended
            active = [trial for trial in active if not self._should_prune(trial)]

    def _should_prune(self, trial: TuningTrial) -> bool:
        first = self._seeds[0]
        best = min(
            (other.results[first] for other in self._trials.values() if first in other.results),
            key=lambda other: other.loss,
        )
        loss = trial.results[first].loss
        return not math.isfinite(loss) or loss - best.loss > PRUNE_MARGIN * max(0.0, best.first - best.loss)

    def _changes(self, point: _Point) -> dict[str, Any]:
        changes = dict(point)
        for key in point:
            lr_key = key.removesuffix(_DECAY) + _LR
            if key.endswith(_DECAY) and lr_key in point:
                changes[key] = float(f"{point[key] * self._middle[lr_key] / point[lr_key]:.3g}")
        return changes
