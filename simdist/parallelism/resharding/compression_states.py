"""Resharding of gradient compression state, such as error-feedback residuals."""

from __future__ import annotations

from math import prod
from typing import Any

from simdist.errors import InputError
from simdist.parallelism.grad_reduction import Compressions
from simdist.parallelism.layout import Layout
from simdist.parallelism.resharding.fields import check_fields, flatten_fields, has_dims, unflatten_fields
from simdist.parallelism.resharding.tensors import Grid, NoteFn, reshard_tensor, select, take_scalar
from simdist.parallelism.unit_layout import Piece
from simdist.program import MeshShape
from simdist.program.state_layout import StateLayout


def reshard_compression_states(
    chosen: Compressions, old: Layout, new: Layout, saved: Grid, initial: Grid, note: NoteFn
) -> Grid:
    """Return each new worker's compression states, given the old workers' ``saved`` and the new ``initial`` ones.

    Raises:
        InputError: if a state cannot be resharded, or would be dropped.
    """
    saved = [[{key: flatten_fields(state) for key, state in states.items()} for states in row] for row in saved]
    for key in sorted(saved[0][0].keys() - initial[0][0].keys()):
        if any(has_dims(x) and x.any() for row in select(saved, key) for fields in row for x in fields.values()):
            axis, _, name = key.partition("/")
            raise InputError(f"compression.{axis} would no longer apply to {name!r}, so its state would be lost")
    before = old.pieces
    pieces = new.pieces
    result: Grid = [[dict(states) for states in row] for row in initial]
    for key, fresh in initial[0][0].items():
        axis, _, name = key.partition("/")
        method = chosen._select(axis, name, pieces[name].role)
        assert method is not None
        if key not in saved[0][0]:
            note(f"compression.{axis} starts from its initial state for gradients that were not compressed before")
            continue
        if before[name].dim != pieces[name].dim:
            raise InputError(f"compression.{axis} has state for {name!r}, which mesh.shard_dim would split differently")
        layouts = method.describe_state(axis == "shards")
        fields = flatten_fields(fresh)
        grids = {}
        check_fields(saved[0][0][key], fields, method.name)
        for field, like in fields.items():
            title = f"the {method.name} state {field!r}"
            parts = select(select(saved, key), field)
            if not has_dims(like):
                grids[field] = [[take_scalar(parts, title)] * new.mesh.shards] * new.mesh.replicas
            elif like.numel():
                grids[field] = _reshard_field(layouts.get(field), parts, like, pieces[name], new.mesh, title, note)
        for replica, row in enumerate(result):
            for shard, states in enumerate(row):
                own = {field: grid[replica][shard] for field, grid in grids.items()}
                states[key] = unflatten_fields(fresh, fields | own)
    return result


def _reshard_field(
    layout: StateLayout | None, saved: Grid, like: Any, piece: Piece, mesh: MeshShape, title: str, note: NoteFn
) -> Grid:
    """Reshard a tensor that may be flattened, and give the parts the shape of the initial tensor ``like``."""
    shards = len(saved[0])
    columns = prod(piece.shape[1:])
    rows = -(-piece.shape[0] // shards)
    first = saved[0][0]
    layout = layout or ("rows" if (first.numel(), like.numel()) == (rows * columns, piece.size) else "shared")
    if layout == "shared" and first.shape != like.shape:
        raise InputError(f"{title} depends on the mesh, and the method's describe_state() does not list it")
    if layout in ("rows", "mean_rows", "mean_whole"):
        length = rows * shards if layout == "mean_whole" else rows
        saved = [[x.reshape(length, -1) for x in row] for row in saved]
    parts = reshard_tensor(layout, saved, piece.shape, mesh, title, note)
    return [[x.reshape(like.shape) for x in row] for row in parts]
