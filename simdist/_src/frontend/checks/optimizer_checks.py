"""The checks of ``check_method`` that run an optimizer on random gradients, without a model."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.optimizers.trial_updates import Trial, TrialResult
from simdist._src.training.parallelism.update_batches import are_independent, preserve_rule, try_small_version

#: The check's model has one block, so its stacks are repeated to be long enough to divide.
_BLOCKS = 4
_TOLERANCE = 1e-4


class ShardEffect(NamedTuple):
    """How an optimizer's updates change with sharding.

    Attributes:
        deviation: their relative distance from those without shards; 0 for rounding.
        is_fault: whether compressing each shard separately cannot explain it.
    """

    deviation: float
    is_fault: bool


def repeat_stack(a: Assignment) -> Assignment:
    """Return the stack of a model with several times as many blocks."""
    names = tuple(f"{block}.{name}" for block in range(_BLOCKS) for name in a.stack.names)
    stack = Trial(a.rule, a.stack).rebuild(names, a.stack.shape, a.stack.mesh).stack
    return Assignment(names, stack.shape, stack, a.rule)


def couples_batches(a: Assignment, steps: int) -> bool:
    """Return whether an update reads entries outside the batch that ``count_smallest_batch`` gives."""
    size = a.count_smallest_batch()
    if size >= len(a.parameters):
        return False
    trial = Trial(a.rule, a.stack, torch.float32).rebuild(a.parameters[: 2 * size], a.stack.shape, a.stack.mesh)
    with preserve_rule(a.rule):
        if not are_independent(trial._replace(steps=max(steps, trial.steps)), size):
            return True
    return try_small_version(a.rule, trial.stack, size, are_independent) is False


def measure_shard_effect(a: Assignment) -> ShardEffect:
    """Compare the updates of a sharded stack with those of unsharded replicas that have the same gradients."""
    stack = a.stack
    sharded = Trial(a.rule, stack)
    plain = sharded.rebuild(stack.names, stack.shape, replace(stack.mesh, shards=1))
    if a.rule.orient(plain.stack).turned != a.rule.orient(stack).turned:  # by design another method
        return ShardEffect(1.0, False)

    def average(name: str, x: Tensor) -> Tensor:
        return x.mean(0).expand_as(x)

    def scale_other_shards(name: str, x: Tensor) -> Tensor:
        return torch.cat([x[:, : stack.rows], 4 * x[:, stack.rows :]], 1)

    with preserve_rule(a.rule):
        result = sharded.run()
        expected = plain.run()
        deviation = _measure_distance(expected.updates, result.updates)
        if deviation <= _TOLERANCE:
            return ShardEffect(0.0, False)
        averaged = plain._replace(alter=average).run().updates
        scaled = plain._replace(alter=scale_other_shards).run().updates
    # An update that never reads other rows needs no sum, even if it selects other elements on a shard.
    reads_others = _measure_distance(expected.updates[:, :, : stack.rows], scaled[:, :, : stack.rows]) > _TOLERANCE
    # What the replicas lose by compressing their own gradients is the size of a difference that is no fault.
    exceeds_loss = deviation > 10 * _measure_distance(expected.updates, averaged)
    return ShardEffect(deviation, reads_others and (exceeds_loss or _is_rescaled(expected, result, stack.mesh.shards)))


def _is_rescaled(plain: TrialResult, sharded: TrialResult, shards: int) -> bool:
    """Return whether updates differ in size as if by the norm of one shard, although the replicas send no more."""
    plain_bytes, shard_bytes = (
        sum(size for axis, size in trace.requests if axis == "replicas") for trace in (plain, sharded)
    )
    ratio = float((_measure_steps(sharded.updates) / _measure_steps(plain.updates)).nanmedian())
    # Such a norm is too small by the square root of the number of shards.
    return shards * shard_bytes < shards**0.5 * plain_bytes and not shards**-0.4 < ratio < shards**0.4


def _measure_steps(updates: Tensor) -> Tensor:
    """Return the norm of each step's update."""
    norms: Tensor = updates.transpose(0, 1).flatten(1).norm(dim=1)
    return norms


def _measure_distance(a: Tensor, b: Tensor) -> float:
    """Return the mean relative distance of the steps' updates, among those that are finite and not zero."""
    return float((_measure_steps(a - b) / _measure_steps(a)).nan_to_num(0, 0, 0).mean())
