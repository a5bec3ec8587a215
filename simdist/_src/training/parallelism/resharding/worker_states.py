"""Resharding of the complete worker states of synchronous training and of local-update methods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.models.workload import Unit
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.outer_optimizer import build_outer_layout
from simdist._src.training.parallelism.resharding.compression_states import reshard_compression_states
from simdist._src.training.parallelism.resharding.optimizer_states import reshard_optimizer_states
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, gather_tensor, select
from simdist._src.worker.program import MeshShape
from simdist._src.worker.program.state_layout import split_rows


def reshard_worker_states(old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
    """Return each new worker's :class:`simdist._src.training.parallelism.replica.WorkerState`, as plain data.

    Args:
        saved: the states of the workers of ``old``.
        initial: the initial states of the workers of ``new``.

    Raises:
        InputError: if some state has no equivalent on the new mesh.
    """
    before = old.layout()
    after = new.layout()
    params = reshard_stacks(before, after, select(saved, "params"), note)
    fields = {
        "params": params,
        "still": reshard_values(before, after, select(saved, "still"), note),
        "rules": reshard_optimizer_states(
            before, after, select(saved, "rules"), initial[0][0]["rules"], params, new.seed, note
        ),
        "memories": reshard_compression_states(
            new.compressions, before, after, select(saved, "memories"), select(initial, "memories"), note
        ),
        # Worker 0's buffers are the model's: they are the ones that are broadcast and evaluated.
        "buffers": [[saved[0][0]["buffers"]] * new.mesh.shards] * new.mesh.replicas,
        "averages": select(initial, "averages")
        if not new.keeps_average
        else reshard_stacks(before, after, select(saved, "averages"), note),
    }
    return combine_fields(fields, new.mesh)


def reshard_outer_states(
    old: Job, new: Job, saved: Grid, initial: Grid, trained: Grid, note: NoteFn, units: Sequence[Unit] | None = None
) -> Grid:
    """Return each new worker's :class:`.outer_optimizer.OuterLoopState`, as plain data.

    Args:
        old, new: the jobs of the outer optimizer.
        trained: each new worker's state for inner training.
        units: the part of the model that the outer optimizer updates; by default all of it.
    """
    before = build_outer_layout(old, units)
    after = build_outer_layout(new, units)
    anchor = reshard_stacks(before, after, select(saved, "anchor"), note)
    fields = {
        "trained": trained,
        "anchor": anchor,
        "outer": reshard_optimizer_states(
            before, after, select(saved, "outer"), initial[0][0]["outer"], anchor, new.seed, note
        ),
        "memories": reshard_compression_states(
            new.compressions, before, after, select(saved, "memories"), select(initial, "memories"), note
        ),
    }
    return combine_fields(fields, new.mesh)


def reshard_stacks(old: Layout, new: Layout, saved: Grid, note: NoteFn) -> Grid:
    """Reshard each worker's list of stacked parameters."""
    values = reshard_values(old, new, [[old.unstack(stacks) for stacks in row] for row in saved], note)
    return [[new.stack(local) for local in row] for row in values]


def reshard_values(old: Layout, new: Layout, saved: Grid, note: NoteFn) -> Grid:
    """Reshard each worker's parameter shards, which are keyed by name."""
    before = old.pieces
    after = new.pieces
    values = {}
    for name in saved[0][0]:
        source = before[name]
        title = f"the parameter {name!r}"
        wholes = gather_tensor("rows", select(saved, name), source.shape, new.mesh, title, note)
        values[name] = [list(split_rows(after[name].reorder(x, source), new.mesh.shards)) for x in wholes]
    return combine_fields(values, new.mesh)


def combine_fields(fields: Mapping[Any, Grid], mesh: MeshShape) -> Grid:
    """Turn one grid per field into one grid whose entries map each field to its value."""
    return [
        [{name: grid[replica][shard] for name, grid in fields.items()} for shard in range(mesh.shards)]
        for replica in range(mesh.replicas)
    ]
