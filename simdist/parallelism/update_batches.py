"""How many stacked parameters an optimizer must update at once, which limits its overlap with the backward pass.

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
    """The fewest of a stack of same-shaped parameters that an optimizer can update separately from the rest.

    Attributes:
        obstacle: why the optimizer's own, smaller number was rejected, or None if it was accepted.
    """

    parameters: int
    obstacle: str | None = None


def are_independent(trial: Trial, size: int) -> bool:
    """Test on random stacked parameters whether an optimizer updates each batch of ``size`` regardless of the rest."""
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
    """Test on random stacked parameters whether an optimizer gives the same updates when run on ``size`` at a time.

    This rejects optimizers whose update of one batch reads another, that draw random numbers for the whole stack, or
    that use the stack's length or a parameter's position in it.
    """
    stack = trial.stack
    whole = trial.run().updates
    for first in range(0, len(stack.names), size):
        batch = slice(first, first + size)
        if not are_same_updates(whole[batch], trial.rebuild(stack.names[batch], stack.shape, stack.mesh).run().updates):
            return False
    return are_independent(trial, size)


def find_smallest_batch(a: Assignment, test: BatchTest = are_independent) -> SmallestBatch:
    """Return the fewest of the stacked parameters in ``a`` that their optimizer can update separately.

    If a user's optimizer only inherits that number, it must pass ``test`` on small matrices, or else all are needed.
    """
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
    """Run ``test`` of batch ``size`` on the optimizer ``rule`` with small random parameters; None if it cannot run."""
    with preserve_rule(rule):
        return run_first_possible(rule, stack, lambda trial: test(trial, size))


@contextmanager
def preserve_rule(rule: Rule) -> Iterator[None]:
    """On exit, restore the counters, caches and RNGs that the optimizer ``rule`` keeps in its own attributes."""
    with isolate_trials():
        backup = Backup(list(ObjectGraph([rule]).objects.values()))
        try:
            yield
        finally:
            backup.restore()
