"""Resharding of gradient compression state, such as error-feedback residuals."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from operator import itemgetter
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.parallelism.grad_reduction import Compressions
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.loss_scaling import STATE_KEY
from simdist._src.training.parallelism.resharding.fields import check_fields, flatten_fields, has_dims, unflatten_fields
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, reshard_tensor, select, take_scalar
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.state_serialization import iter_tensors


def reshard_compression_states(
    chosen: Compressions, old: Layout, new: Layout, saved: Grid, initial: Grid, note: NoteFn
) -> Grid:
    """Return each new worker's compression states, given the old workers' ``saved`` and the new ``initial`` ones.

    Raises:
        InputError: if a state cannot be resharded, or would be dropped.
    """
    for key in sorted(saved[0][0].keys() - initial[0][0].keys()):
        if any(x.ndim and x.any() for x in iter_tensors(select(saved, key))):
            axis, _, name = key.partition("/")
            raise InputError(f"compression.{axis} would no longer apply to {name!r}, so its state would be lost")
    before = old.pieces
    pieces = new.pieces
    result: Grid = [[dict(states) for states in row] for row in initial]
    for key in initial[0][0]:
        if key == STATE_KEY:  # replicas that had their own scales continue with the lowest
            lowest = min((row[0][key] for row in saved), key=itemgetter("scale"))
            result = [[states | {key: lowest} for states in row] for row in result]
            continue
        axis, _, name = key.partition("/")
        method = chosen.select_for_parameter(axis, name, pieces[name].role)
        assert method is not None
        if key not in saved[0][0]:
            note(f"compression.{axis} starts from its initial state for gradients that were not compressed before")
            continue
        if before[name].dim != pieces[name].dim:
            raise InputError(f"compression.{axis} has state for {name!r}, which mesh.shard_dim would split differently")
        converted = reshard_compression_state(
            method, axis == "shards", select(saved, key), select(initial, key), pieces[name].shape, note
        )
        for row, new_row in zip(result, converted, strict=True):
            for states, state in zip(row, new_row, strict=True):
                states[key] = state
    return result


def reshard_compression_state(
    method: Aggregation, scatter: bool, saved: Grid, initial: Grid, shape: Sequence[int], note: NoteFn
) -> Grid:
    """Return each new worker's plain state for one parameter of this unsharded ``shape``.

    Args:
        scatter: whether the method reduces over ``shards``.

    Raises:
        InputError: if the state cannot be resharded.
    """
    mesh = MeshShape(len(initial), len(initial[0]))
    saved = [[flatten_fields(state) for state in row] for row in saved]
    layouts = method.describe_state(scatter)
    fields = flatten_fields(initial[0][0])
    check_fields(saved[0][0], fields, method.name)
    grids = {}
    for field, like in fields.items():
        title = f"the {method.name} state {field!r}"
        parts = select(saved, field)
        if not has_dims(like):
            grids[field] = [[take_scalar(parts, title)] * mesh.shards] * mesh.replicas
        elif like.numel():
            grids[field] = _reshard_field(layouts.get(field), parts, like, shape, mesh, title, note)
    return [
        [
            unflatten_fields(initial[0][0], fields | {field: grid[replica][shard] for field, grid in grids.items()})
            for shard in range(mesh.shards)
        ]
        for replica in range(mesh.replicas)
    ]


def _reshard_field(
    layout: StateLayout | None, saved: Grid, like: Any, shape: Sequence[int], mesh: MeshShape, title: str, note: NoteFn
) -> Grid:
    """Reshard a tensor that may be flattened, and give the parts the shape of the initial tensor ``like``."""
    shards = len(saved[0])
    columns = prod(shape[1:])
    rows = -(-shape[0] // shards)
    size = -(-shape[0] // mesh.shards) * columns
    first = saved[0][0]
    layout = layout or ("rows" if (first.numel(), like.numel()) == (rows * columns, size) else "shared")
    if layout == "shared" and first.shape != like.shape:
        raise InputError(f"{title} depends on the mesh, and the method's describe_state() does not list it")
    if layout in ("rows", "mean_rows", "mean_whole"):
        length = rows * shards if layout == "mean_whole" else rows
        saved = [[x.reshape(length, -1) for x in row] for row in saved]
    parts = reshard_tensor(layout, saved, shape, mesh, title, note)
    return [[x.reshape(like.shape) for x in row] for row in parts]
