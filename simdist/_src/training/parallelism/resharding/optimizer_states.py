"""Resharding of optimizer state, which is unstacked by parameter because stacks depend on the mesh."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.resharding.fields import check_fields, flatten_fields, has_dims, unflatten_fields
from simdist._src.training.parallelism.resharding.tensors import (
    Grid,
    NoteFn,
    gather_tensor,
    scatter_tensor,
    select,
    take_scalar,
)
from simdist._src.worker.program.state_layout import StateLayout, split_rows


class _Source(NamedTuple):
    """Where a parameter was saved: its stack, its workers' states (nested and flat), and its position in them."""

    assignment: Assignment
    states: Grid
    fields: Grid
    position: int
    #: Converts the parameter's unsharded state if it is now sharded along another dimension.
    reorder: Callable[[Tensor], Tensor] | None = None


def reshard_optimizer_states(
    old: Layout, new: Layout, saved: Grid, initial: list[Any], params: Grid, seed: int, note: NoteFn
) -> Grid:
    """Return each new worker's list of optimizer states, one per stack.

    Args:
        saved: each old worker's list of states.
        initial: one new worker's list of initial states.
        params: each new worker's list of stacked parameters.

    Raises:
        InputError: if a state cannot be resharded.
    """
    sources: dict[str, _Source] = {}
    for index, a in enumerate(old.assignments):
        states = select(saved, index)
        for shard, keys in enumerate(_list_keys(a)):
            held = [[row[shard]] for row in states] if a.whole else states
            fields = _share_owned(a, [[flatten_fields(state) for state in row] for row in held])
            sources |= {key: _Source(a, held, fields, position) for position, key in enumerate(keys) if key is not None}
    before = old.pieces
    after = new.pieces
    # Matrix optimizers see the same matrices under any sharding.
    for a in (a for a in new.assignments if not a.rule.by_matrix):
        for name in (name for name in a.parameters if before[name].dim != after[name].dim):
            if not a.rule.elementwise:
                raise InputError(f"{a.rule.name} has state for {name!r}, which mesh.shard_dim would split differently")
            sources[name] = sources[name]._replace(reorder=partial(after[name].reorder, source=before[name]))
    stacks = []
    for index, a in enumerate(new.assignments):
        first = sources[next(key for key in a.stack.keys if key is not None)]
        own = a.rule.reshard_state(first.states[0], first.assignment.stack, a.stack, select(params, index)[0])
        if own:
            stacks.append([own] * new.mesh.replicas)
        else:
            fields = _reshard_stack(a, first, sources, flatten_fields(initial[index]), new, seed, note)
            stacks.append([[unflatten_fields(initial[index], saved) for saved in row] for row in fields])
    return [[[stack[r][f] for stack in stacks] for f in range(new.mesh.shards)] for r in range(new.mesh.replicas)]


def _list_keys(a: Assignment) -> list[tuple[str | None, ...]]:
    """Return the names of a stack's entries: one tuple, or one per shard if the shards hold different matrices."""
    keys = a.stack.keys
    count = a.stack.count
    return [keys[first : first + count] for first in range(0, len(keys), count)]


def _share_owned(a: Assignment, states: Grid) -> Grid:
    """Give every worker the entries of all owners, in the fields that are divided among them."""
    for field in (field for field, layout in a.rule.describe_state().items() if layout == "owned"):
        parts = select(states, field)
        if a.stack.mesh.shards > 1:
            wholes = [torch.cat(row) for row in parts]
        else:
            wholes = [torch.cat([row[0] for row in parts])] * len(parts)
        states = [[{**state, field: whole} for state in row] for row, whole in zip(states, wholes, strict=True)]
    return states


def _reshard_stack(
    a: Assignment,
    first: _Source,
    sources: dict[str, _Source],
    initial: dict[str, Any],
    model: Layout,
    seed: int,
    note: NoteFn,
) -> Grid:
    """Return each new worker's fields for the stack ``a``, whose first parameter comes from ``first``."""
    rule = a.rule
    mesh = a.stack.mesh
    old = rule.orient(first.assignment.stack)
    new = rule.orient(a.stack)
    check_fields(first.fields[0][0], initial, rule.name)
    titles = {field: f"the {rule.name} state {field!r}" for field in initial}
    layouts = _find_layouts(a, first, initial, titles)
    constants = {
        field: value if has_dims(value) else take_scalar(select(first.fields, field), titles[field])
        for field, value in initial.items()
        if field not in layouts
    }
    if old.turned != new.turned:
        note(f"{rule.name} steps on the other side of some matrices (optimizer.left_side), so their bases start again")

    def gather(source: _Source, field: str) -> list[Tensor]:
        parts = select(select(source.fields, field), source.position)
        wholes = gather_tensor(layouts[field], parts, old.shape, mesh, titles[field], note)
        return [source.reorder(x) if source.reorder and x.shape == old.shape else x for x in wholes]

    gathered = {
        key: {field: gather(sources[key], field) for field in layouts} for key in a.stack.keys if key is not None
    }
    grid: Grid = []
    for replica in range(mesh.replicas):
        wholes = {key: {field: x[replica] for field, x in fields.items()} for key, fields in gathered.items()}
        wholes = rule.convert_states(wholes, old, new, seed)
        row = [dict(constants) for _ in range(model.mesh.shards)]
        for field, layout in layouts.items():
            parts = {key: scatter_tensor(layout, fields[field], mesh, replica) for key, fields in wholes.items()}
            dummy = torch.zeros_like(next(iter(parts.values()))[0])
            for shard, state in enumerate(row):
                keys, rank = (_list_keys(a)[shard], 0) if a.whole else (a.stack.keys, shard)
                x = torch.stack([dummy if key is None else parts[key][rank] for key in keys])
                owner = rank if mesh.shards > 1 else replica
                state[field] = split_rows(x, mesh.owners)[owner] if layout == "owned" else x
        grid.append(row)
    return grid


def _find_layouts(
    a: Assignment, source: _Source, initial: dict[str, Any], titles: dict[str, str]
) -> dict[str, StateLayout]:
    """Return the layout of each field with per-parameter state, as declared by the optimizer or implied by its shape.

    Raises:
        InputError: if the shapes on the two meshes match no layout.
    """
    old = a.rule.orient(source.assignment.stack)
    new = a.rule.orient(a.stack)
    declared = a.rule.describe_state()
    layouts = {}
    for field, fresh in initial.items():
        saved = source.fields[0][0][field]
        # Unused fields are empty. One with no rows still has columns, whose number may have changed in training.
        if not has_dims(fresh) or not saved.shape[-1]:
            continue
        stacked = (len(saved), len(fresh)) == (old.count, new.count)
        if field in declared:
            layouts[field] = declared[field]
        elif (
            stacked and old.turned == new.turned and (saved.shape[1:2], fresh.shape[1:2]) == ((old.rows,), (new.rows,))
        ):
            layouts[field] = "rows"
        elif stacked and saved.shape[1:] == fresh.shape[1:] and (old.turned == new.turned or saved.ndim == 1):
            layouts[field] = "shared"
        else:
            raise InputError(
                f"{titles[field]} has the shape {tuple(saved.shape)} on the old mesh and {tuple(fresh.shape)} on the "
                "new one, and the optimizer's describe_state() does not list it"
            )
    return layouts
