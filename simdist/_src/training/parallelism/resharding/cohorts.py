"""Conversion between a cohort's saved state, with leading (replicas, shards) dimensions, and its workers' states.

Tensors with fewer than two dimensions, such as step counters, are common to all workers.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from simdist._src.training.optimizers.torch_bridge.resharding import is_held, select_held, stack_held
from simdist._src.training.parallelism.resharding.tensors import Grid, select


def has_wrapped_optimizer(state: Any) -> bool:
    """Return whether plain data has a torch optimizer's state, which must be resharded between splitting and use."""
    return any(map(is_held, tree_leaves(state, is_held)))


def select_worker(state: Any, replica: int, shard: int) -> Any:
    """Return one worker's part of a cohort's state, as plain data that shares its tensors."""
    if is_held(state):
        return select_held(state, replica, shard)
    if isinstance(state, dict):
        return {key: select_worker(item, replica, shard) for key, item in state.items()}
    if isinstance(state, list):
        return [select_worker(item, replica, shard) for item in state]
    if isinstance(state, Tensor) and state.ndim >= 2:
        return state[min(replica, state.shape[0] - 1), min(shard, state.shape[1] - 1)]
    return state


def stack_workers(states: Grid, initial: Any) -> Any:
    """Return the state of a cohort of the given workers; ``initial`` is that cohort's initial state.

    A leading dimension has size one if it does in ``initial`` and the workers along it agree.
    """
    first = states[0][0]
    if is_held(first):
        return stack_held(states)
    if isinstance(first, dict):
        return {key: stack_workers(select(states, key), initial[key]) for key in first}
    if isinstance(first, list):
        return [stack_workers(select(states, index), item) for index, item in enumerate(initial)]
    if not isinstance(first, Tensor) or initial.ndim < 2:
        return first
    if initial.shape[0] == 1 and all(all(map(torch.equal, row, states[0], strict=True)) for row in states[1:]):
        states = states[:1]
    if initial.shape[1] == 1 and all(torch.equal(x, row[0]) for row in states for x in row[1:]):
        states = [row[:1] for row in states]
    return torch.stack([torch.stack(row) for row in states])
