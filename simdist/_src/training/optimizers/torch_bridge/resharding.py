"""Resharding of a wrapped torch optimizer's saved state (:class:`TorchState` as plain data).

Snapshots do not have the leading worker dimensions of other stacked state, so they are split and stacked here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.base import Stack
from simdist._src.training.optimizers.torch_bridge.distributed_step import SteppableOptimizer
from simdist._src.training.optimizers.torch_bridge.state_snapshots import map_snapshot_tensors
from simdist._src.worker.program.state_layout import join_rows, split_rows


def is_held(value: Any) -> bool:
    """Return whether plain data is the field ``held`` of a wrapped optimizer that has taken a step."""
    return isinstance(value, dict) and value.keys() >= {"lead", "memories", "whole"}


def select_held(held: dict[str, Any], replica: int, shard: int) -> dict[str, Any]:
    """Mark which worker of a cohort ``held`` stands for; only the optimizer knows how to extract its snapshots."""
    return {**held, "index": (min(replica, held["lead"][0] - 1), min(shard, held["lead"][1] - 1))}


def reshard_torch_state(
    rule: SteppableOptimizer, saved: Sequence[Any], old: Stack, new: Stack, x: Sequence[Tensor]
) -> list[Any]:
    """Return each new shard's state, given each old shard's state ``saved`` and each new shard's parameters ``x``.

    Raises:
        InputError: if an optimizer that runs on shards keeps a matrix that is not shaped like the parameters.
    """
    steps = saved[0]["steps"]
    if not steps:
        return [saved[0]] * len(x)
    whole = None
    if rule.on_shards:
        snapshots = [_select_stack_snapshot(state["held"]) for state in saved]
        split = _zip_snapshots(snapshots, partial(_reshard_tensor, rule.title, old, len(x)))
        memories = [[map_snapshot_tensors(split, itemgetter(shard))] for shard in range(len(x))]
    else:
        # Every shard has the snapshots of the full parameters.
        held, count = saved[0]["held"], len(old.names)
        first = held["index"][0] * held["lead"][1] * count if held["lead"] else 0
        memories = [held["memories"][first : first + count]] * len(x)
        if new.mesh.shards > 1 and not rule.gather_parameters:
            whole = torch.cat(list(x), 1)
    return [
        {"steps": steps, "held": {"lead": [], "memories": memory, "whole": whole, "on_shards": rule.on_shards}}
        for memory in memories
    ]


def stack_held(grid: Sequence[Sequence[dict[str, Any]]]) -> dict[str, Any]:
    """Combine the results of :func:`reshard_torch_state`, by replica and shard, into the ``held`` of a cohort."""
    if all(row[0] is grid[0][0] for row in grid):
        grid = grid[:1]
    first = grid[0][0]
    if not first["on_shards"]:
        whole = None if first["whole"] is None else torch.stack([row[0]["whole"] for row in grid]).unsqueeze(1)
        return {
            "lead": [len(grid), 1],
            "memories": [memory for row in grid for memory in row[0]["memories"]],
            "whole": whole,
        }
    lead = [len(grid), len(grid[0])]
    snapshots = [held["memories"][0] for row in grid for held in row]
    snapshot = _zip_snapshots(snapshots, lambda xs: torch.stack(xs).unflatten(0, lead) if xs[0].ndim > 1 else xs[0])
    return {"lead": lead, "memories": [snapshot], "whole": None}


def _select_stack_snapshot(held: dict[str, Any]) -> Any:
    (snapshot,), lead = held["memories"], held["lead"]
    if not lead:
        return snapshot
    return map_snapshot_tensors(snapshot, lambda t: t[held["index"]] if t.ndim > 3 and list(t.shape[:2]) == lead else t)


def _reshard_tensor(title: str, old: Stack, shards: int, parts: list[Tensor]) -> Tensor:
    """Return a snapshot's tensor for each new shard, stacked along a new first dimension."""
    first = parts[0]
    if first.shape == (old.count, old.rows, *old.shape[1:]):
        return torch.stack(split_rows(join_rows(parts, old.shape[0], dim=1), shards, dim=1))
    if first.ndim > 1:
        raise InputError(f"{title} keeps a tensor of shape {tuple(first.shape)}, which is not that of its parameters")
    return first.expand(shards, *first.shape)


def _zip_snapshots(snapshots: list[Any], combine: Callable[[list[Tensor]], Tensor]) -> Any:
    """Return the first snapshot with each tensor replaced by ``combine`` of the corresponding tensors of all."""
    first = snapshots[0]
    if isinstance(first, dict):
        return {key: _zip_snapshots([snapshot[key] for snapshot in snapshots], combine) for key in first}
    if isinstance(first, list):
        return [_zip_snapshots(list(items), combine) for items in zip(*snapshots, strict=True)]
    return combine(snapshots) if isinstance(first, Tensor) else first
