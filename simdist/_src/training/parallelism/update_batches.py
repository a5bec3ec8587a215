"""Finds how many gradients an optimizer needs before its step can start to overlap with the backward pass.

Adam needs only one gradient. An optimizer that normalizes over a parameter group needs all gradients of that group.
Built-in optimizers, and classes that set ``count_smallest_batch`` or ``elementwise``, are trusted to state the number.
Any other optimizer class may have changed the update that it inherits, so it is tested on small random matrices.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache, partial
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.settings import declares
from simdist._src.models.user_objects.object_graph import ObjectGraph
from simdist._src.models.user_objects.object_state import Backup
from simdist._src.training.optimizers.base import Rule, Stack
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.optimizers.trial_updates import Trial, are_same_updates, isolate_trials, run_first_possible

#: Given a trial and a batch size, returns whether the trial's stack can be updated in batches of that size.
BatchTest: TypeAlias = Callable[[Trial, int], bool]


class SmallestBatch(NamedTuple):
    """The smallest number of same-shape ``parameters`` that an optimizer can update without the rest of their group.

    ``obstacle`` is normally None. If the optimizer declares a number that fails verification, ``obstacle`` says why.
    """

    parameters: int
    obstacle: str | None = None


def are_independent(trial: Trial, size: int) -> bool:
    """Return whether an optimizer updates consecutive groups of ``size`` parameters independently of each other.

    ``trial`` holds the optimizer and small random parameters to test it on. Each group's update must stay the same when
    the other groups are perturbed.
    """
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
    """Perturb parameter ``name``'s tensor ``x``, to test whether that affects the updates of the parameters ``kept``.

    Returns ``x`` itself if ``name`` is in ``kept``. Otherwise, returns ``factor`` times a distorted copy of ``x``.
    """
    return x if name in kept else factor * x.flip(-1) / torch.arange(1, x.shape[-1] + 1)


def are_divisible(trial: Trial, size: int) -> bool:
    """Return whether an optimizer gives the same updates on ``size`` parameters at a time as on all of them at once.

    ``trial`` holds the optimizer and a small batch of random parameters to test it on. An optimizer fails if its update
    of a parameter depends on the other parameters, their number or its position among them.
    """
    stack = trial.stack
    whole = trial.run().updates
    for first in range(0, len(stack.names), size):
        batch = slice(first, first + size)
        if not are_same_updates(whole[batch], trial.rebuild(stack.names[batch], stack.shape, stack.mesh).run().updates):
            return False
    return are_independent(trial, size)


def find_smallest_batch(a: Assignment, test: BatchTest = are_independent) -> SmallestBatch:
    """Find how many parameters of the group ``a`` its optimizer must update together (the result's ``parameters``).

    Optimizers state this number in ``count_smallest_batch``. A user's subclass may inherit a wrong number, so ``test``
    checks that batches of parameters do not affect each other's updates. If the check fails, the whole group is needed.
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
    """Return whether the optimizer ``rule`` updates batches of ``size`` parameters independently of each other.

    ``test`` decides this by comparing updates on small random tensors, which stand in for the parameter group
    ``stack``. Returns None if the optimizer cannot run on small tensors.
    """
    return run_first_possible(rule, stack, lambda trial: test(trial, size))


@contextmanager
def preserve_rule(rule: object) -> Iterator[None]:
    """Context manager that undoes changes to the optimizer ``rule``'s attributes (counters, caches, RNGs) on exit."""
    with isolate_trials():
        backup = Backup(list(ObjectGraph([rule]).objects.values()))
        try:
            yield
        finally:
            backup.restore()
