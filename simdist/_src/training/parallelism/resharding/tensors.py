"""Resharding of one parameter's tensor, in any of the layouts of :mod:`simdist.program.state_layout`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import Any, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.state_layout import StateLayout, join_rows, split_rows

#: One value per worker, indexed by replica and then by shard.
Grid: TypeAlias = list[list[Any]]
#: Callback that receives a sentence for each kind of state that could not be carried over unchanged.
NoteFn: TypeAlias = Callable[[str], None]


def select(grid: Grid, key: Any) -> Grid:
    """Return item ``key`` of every worker's value."""
    return [[value[key] for value in row] for row in grid]


def gather_tensor(
    layout: StateLayout, saved: Grid, shape: Sequence[int], mesh: MeshShape, title: str, note: NoteFn
) -> list[Tensor]:
    """Assemble a tensor from the old workers' parts, and return its unsharded value for each replica of ``mesh``.

    Args:
        shape: the parameter's unsharded shape.
        title: the tensor's name in notes and errors.

    Raises:
        InputError: if workers that must agree under ``layout`` do not.
    """
    shards = len(saved[0])
    length = shape[0]
    if layout == "slices":
        size = -(-length // shards) * prod(shape[1:])
        parts = [join_rows(column, size).reshape(-1, *shape[1:]) for column in zip(*saved, strict=True)]
        return [join_rows(parts, length)] * mesh.replicas

    def merge(values: Sequence[Tensor], axis: str, averaged: bool) -> Tensor:
        first = values[0]
        if all(torch.equal(first, x) for x in values[1:]):
            return first
        if averaged:
            note(f"{title} was averaged over the {axis}, which preserves its mean")
            return torch.stack([x.double() for x in values]).mean(0).to(first.dtype)
        if layout != "warm_start":
            raise InputError(f"{title} differs between the {axis} and has no equivalent for another number of them")
        note(f"{title} is a warm start, which was copied from the first of the {axis}")
        return first

    if layout in ("rows", "mean_rows"):
        wholes = [join_rows(row, length) for row in saved]
    elif layout == "mean_whole":
        wholes = [merge(row, "shards", True)[:length] for row in saved]
    elif layout == "warm_start":
        wholes = [
            torch.stack(row if shards == mesh.shards else [merge(row, "shards", False)] * mesh.shards) for row in saved
        ]
    else:
        wholes = [merge(row, "shards", False) for row in saved]
    if len(wholes) == mesh.replicas:
        return wholes
    return [merge(wholes, "replicas", layout in ("mean_rows", "mean_whole"))] * mesh.replicas


def scatter_tensor(layout: StateLayout, whole: Tensor, mesh: MeshShape, replica: int) -> Sequence[Tensor]:
    """Return the part of a result of :func:`gather_tensor` that each shard of a new ``replica`` holds."""
    if layout == "warm_start":
        return whole.unbind()
    if layout in ("shared", "owned"):
        return [whole] * mesh.shards
    parts = split_rows(whole, mesh.shards)
    if layout == "slices":
        return [split_rows(part.flatten(), mesh.replicas)[replica] for part in parts]
    return [torch.cat(parts)] * mesh.shards if layout == "mean_whole" else parts


def reshard_tensor(
    layout: StateLayout, saved: Grid, shape: Sequence[int], mesh: MeshShape, title: str, note: NoteFn
) -> Grid:
    """Return each new worker's part of a tensor; see :func:`gather_tensor`."""
    wholes = gather_tensor(layout, saved, shape, mesh, title, note)
    return [list(scatter_tensor(layout, whole, mesh, replica)) for replica, whole in enumerate(wholes)]


def take_scalar(saved: Grid, title: str) -> Any:
    """Return a value without dimensions, such as a step counter, that all workers share.

    Raises:
        InputError: if the value differs between workers.
    """
    first = saved[0][0]
    if any(value != first for row in saved for value in row):
        raise InputError(f"{title} differs between the workers and has no equivalent on another mesh")
    return first
