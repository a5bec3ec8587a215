"""How many parameters of a stack an optimizer must update at once, which limits its overlap with the backward pass.

The number is trusted for built-in optimizers, and for classes that set ``count_smallest_batch`` or ``elementwise``
themselves. Any other subclass may have changed the update that its base class describes, so the inherited number is
verified by trials: updates of a small stack of random matrices.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache, partial
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist.optimizers.base import Rule, Stack
from simdist.optimizers.param_groups import Assignment
from simdist.optimizers.trial_updates import Trial, are_same_updates, isolate_trials, run_first_possible
from simdist.settings import declares
from simdist.workloads.user_objects.object_graph import ObjectGraph
from simdist.workloads.user_objects.object_state import Backup

#: Given a trial and a batch size, returns whether the trial's stack can be updated in batches of that size.
BatchTest: TypeAlias = Callable[[Trial, int], bool]


class SmallestBatch(NamedTuple):
    """The fewest parameters of a stack that can be updated on their own.

    Attributes:
        obstacle: why the optimizer's own, smaller number was rejected, or None if it was accepted.
    """

    parameters: int
    obstacle: str | None = None


def are_independent(trial: Trial, size: int) -> bool:
    """Return whether the update of each batch of ``size`` entries ignores the values of the other entries."""
    names = trial.stack.names
    whole = trial.run().updates
    for number, first in enumerate(range(0, len(names), size)):
        batch = slice(first, first + size)
        # Alternate the factor: scaling up changes a maximum over the stack, and scaling down changes a minimum.
        disturb = partial(_disturb_others, names[batch], 1 / 64 if number % 2 else 64)
        if not are_same_updates(whole[batch], trial._replace(alter=disturb).run().updates[batch]):
            return False
    return True


def _disturb_others(kept: Collection[str], factor: float, name: str, x: Tensor) -> Tensor:
    """Return ``x`` if ``name`` is in ``kept``, else a tensor with other signs, scale and singular values."""
    return x if name in kept else factor * x.flip(-1) / torch.arange(1, x.shape[-1] + 1)


def are_divisible(trial: Trial, size: int) -> bool:
    """Return whether each batch of ``size`` entries is independent, and gets the same update as a separate stack.

    Unlike :func:`are_independent`, this also rejects optimizers that draw random numbers for the whole stack, or that
    use the stack's length or an entry's position.
    """
    stack = trial.stack
    whole = trial.run().updates
    for first in range(0, len(stack.names), size):
        batch = slice(first, first + size)
        if not are_same_updates(whole[batch], trial.rebuild(stack.names[batch], stack.shape, stack.mesh).run().updates):
            return False
    return are_independent(trial, size)


def find_smallest_batch(a: Assignment, test: BatchTest = are_independent) -> SmallestBatch:
    """Return the optimizer's smallest batch. If that is inherited and ``test`` fails, return the whole stack."""
    count = a.count_smallest_batch()
    if count >= len(a.parameters) or declares(a.rule, "count_smallest_batch") or declares(a.rule, "elementwise"):
        return SmallestBatch(count)
    size = min(a.rule.count_smallest_batch(a.stack), 2)
    verdict = try_small_version(a.rule, replace(a.stack, names=a.stack.names[: 2 * size]), size, test)
    if verdict:
        return SmallestBatch(count)
    if verdict is None:
        return SmallestBatch(len(a.parameters), "its update could not be tried on small matrices")
    return SmallestBatch(len(a.parameters), "its update of one parameter depends on the others of the stack")


@lru_cache(maxsize=256)
def try_small_version(rule: Rule, stack: Stack, size: int, test: BatchTest) -> bool | None:
    """Return the result of ``test`` on a scaled-down optimizer and stack, or None if no such version runs."""
    with preserve_rule(rule):
        return run_first_possible(rule, stack, lambda trial: test(trial, size))


@contextmanager
def preserve_rule(rule: Rule) -> Iterator[None]:
    """On exit, restore the counters, caches and generators that an optimizer keeps outside its state."""
    with isolate_trials():
        backup = Backup(list(ObjectGraph([rule]).objects.values()))
        try:
            yield
        finally:
            backup.restore()
