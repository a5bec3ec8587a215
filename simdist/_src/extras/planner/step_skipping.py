"""A dry run that executes only a few steps of each kind, so that its cost does not grow with a start-up or period.

Meta tensors have no values, so all that a step passes to the next is the state's shapes and its real numbers, such as
step counters. If two steps of a kind have kept the shapes and added the same amounts to those numbers, later steps of
that kind only add these amounts.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, ProgramWrapper, Report
from simdist._src.worker.program.repeats import MAX_COMPARED_ELEMENTS

#: What a step adds to each real number of the state.
_Change = tuple[float, ...]


@dataclass
class _History:
    """What one worker's steps have done.

    Attributes:
        changes: by kind of step and structure of the state, the change in each executed step. None marks a step that
            changed the structure.
        pending: the changes of the steps that were skipped since the last executed one.
        held: the bytes that the worker held, by category, after the step that left the most.
    """

    structure: int = -1
    changes: dict[Hashable, list[_Change | None]] = field(default_factory=lambda: defaultdict(list))
    pending: Counter[_Change] = field(default_factory=Counter)
    skipped: set[int] = field(default_factory=set)
    held: dict[str, float] = field(default_factory=dict)


class StepSkipper(ProgramWrapper):
    """A program whose skipped steps issue no operations. It executes the first two steps and the last of each kind.

    Args:
        kinds: a key for each step of the run.
        reads_only_counters: whether the operations are known not to depend on fractions in the state, such as a product
            of decay rates. These are then left unchanged, instead of ruling out that steps are skipped.
        budget: the number of steps that a worker executes at most. It skips all later ones, and sets ``is_cut_short``.
    """

    def __init__(self, kinds: Sequence[Hashable], reads_only_counters: bool = False, budget: float = math.inf) -> None:
        self.is_cut_short = False
        self._budget = budget
        self._reads_only_counters = reads_only_counters
        self._kinds = kinds
        self._last = {kind: step for step, kind in enumerate(kinds, 1)}
        self._structures: dict[Hashable, int] = {}
        self._histories: dict[int | None, _History] = defaultdict(_History)

    def wrap(self, program: Program) -> StepSkipper:
        """Start a dry run of ``program``, and return the program to run in its place."""
        self._program = program
        self._histories.clear()
        return self

    @property
    def skipped(self) -> set[int]:
        """The steps that the first worker has skipped."""
        return next(iter(self._histories.values())).skipped

    @property
    def is_consistent(self) -> bool:
        """Whether all workers have skipped the same steps."""
        return all(history.skipped == self.skipped for history in self._histories.values())

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        history = self._histories[worker.index]
        if step - len(history.skipped) > self._budget:
            self.is_cut_short = True
            history.skipped.add(step)
            return state, {}
        kind = self._kinds[step - 1]
        changes = history.changes[kind, history.structure]
        if len(changes) > 1 and changes[-1] is not None and changes[-1] == changes[0] and step != self._last[kind]:
            history.pending[changes[0]] += 1
            history.skipped.add(step)
            return state, {}
        if history.pending:
            scaled = ([count * amount for amount in change] for change, count in history.pending.items())
            state = _add_to_numbers(state, map(sum, zip(*scaled, strict=True)))
            history.pending.clear()
        structure, before = self._describe(state)
        state, report = await self._program.step(worker, state, step)
        history.structure, after = self._describe(state)
        is_kept = history.structure == structure
        change = tuple(new - old for old, new in zip(before, after, strict=True)) if is_kept else None
        if change and self._reads_only_counters:
            change = tuple(0 if amount % 1 else amount for amount in change)
        history.changes[kind, structure].append(change)
        history.held = max(self._program.held(worker, state), history.held, key=lambda held: sum(held.values()))
        return state, report

    async def parameters(self, worker: Worker, state: Any) -> dict[str, Tensor] | None:
        return await self._program.parameters(worker, state)

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        return self._histories[worker.index].held

    def _describe(self, state: Any) -> tuple[int, list[float]]:
        """Return a number that identifies the state's structure, and its real numbers."""
        numbers: list[float] = []

        def summarize(leaf: Any) -> Hashable:
            if not _holds_numbers(leaf):
                return (leaf.shape, leaf.dtype, leaf.is_meta or id(leaf)) if isinstance(leaf, Tensor) else repr(leaf)
            numbers.extend(leaf.flatten().tolist() if isinstance(leaf, Tensor) else [leaf])
            return getattr(leaf, "shape", None)

        with torch._C.DisableTorchFunction():  # a dry run's mode would take this for a read by the program
            structure = _summarize(state, summarize)
        return self._structures.setdefault(structure, len(self._structures)), numbers


def _holds_numbers(leaf: Any) -> bool:
    if isinstance(leaf, Tensor):
        return not leaf.is_meta and leaf.numel() <= MAX_COMPARED_ELEMENTS
    return type(leaf) in (int, float)


def _summarize(state: Any, summarize: Callable[[Any], Hashable]) -> Hashable:
    if isinstance(state, dict):
        return tuple((key, _summarize(value, summarize)) for key, value in state.items())
    if isinstance(state, list | tuple):
        return tuple(_summarize(item, summarize) for item in state)
    return summarize(state)


def _add_to_numbers(state: Any, amounts: Iterator[float]) -> Any:
    """Return a copy of a state with the next of ``amounts`` added to each of its real numbers."""
    if isinstance(state, dict):
        changed = copy(state)
        changed.update({key: _add_to_numbers(value, amounts) for key, value in state.items()})
        return changed
    if isinstance(state, list | tuple):
        items = [_add_to_numbers(item, amounts) for item in state]
        return type(state)(*items) if hasattr(state, "_fields") else type(state)(items)
    with torch._C.DisableTorchFunction():
        if not _holds_numbers(state):
            return state
        if not isinstance(state, Tensor):
            return state + next(amounts)
        values = [value + next(amounts) for value in state.flatten().tolist()]
        return state.new_tensor(values).view(state.shape)
