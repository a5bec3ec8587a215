"""Conversion of a checkpoint's worker states for a run that resumes on another mesh or engine."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

import torch

from simdist._src.base.errors import InputError
from simdist._src.engines.checkpoint_state import META, SavedBlock, SerializedBlock, StateSource
from simdist._src.engines.cohort.stacked_block import block_submesh
from simdist._src.engines.engine import LocalEngine
from simdist._src.runs.builders import build_program, build_wiring
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.checkpoints import Checkpoint
from simdist._src.runs.storage.migration.checkpoint_states import upgrade_states
from simdist._src.training.parallelism.resharding.cohorts import has_wrapped_optimizer, select_worker, stack_workers
from simdist._src.training.parallelism.resharding.tensors import Grid
from simdist._src.training.parallelism.shard_dims import select_shard_dims
from simdist._src.training.schedules import Job
from simdist._src.training.schedules.schedule import Schedule
from simdist._src.worker.program import MeshShape


@dataclass(frozen=True)
class ConvertedStates:
    """A checkpoint's states for the resumed run, with notes on what a new format or mesh could not carry over."""

    parts: Sequence[SerializedBlock]
    format_notes: Sequence[str] = ()
    mesh_notes: Sequence[str] = ()


def needs_conversion(scenario: Scenario, job: Job, checkpoint: Checkpoint) -> bool:
    """Return whether :func:`convert_states` changes the states. This reads none of them."""
    return checkpoint.needs_restacking or needs_resharding(checkpoint, job) or _may_regroup(scenario, checkpoint)


def convert_states(scenario: Scenario, job: Job, checkpoint: Checkpoint, engine: StateSource) -> ConvertedStates:
    """Return a checkpoint's states in the current format, and for the mesh of ``job``.

    Args:
        engine: an engine that has started but not run a step. Its initial states serve as templates.

    Raises:
        InputError: if the states do not fit the model, or have no equivalent on the new mesh.
    """
    reshards = needs_resharding(checkpoint, job)
    if not (reshards or _may_regroup(scenario, checkpoint)):
        return ConvertedStates(*upgrade_states(checkpoint, engine, job))
    upgraded, format_notes = upgrade_on_saved_mesh(checkpoint, scenario, job)
    if not reshards and (regrouped := _regroup(upgraded, engine, job.mesh)) is not None:
        return ConvertedStates(regrouped, format_notes)
    parts, mesh_notes = reshard_checkpoint(upgraded, engine, scenario.schedule, job)
    return ConvertedStates(parts, format_notes, mesh_notes)


def needs_resharding(checkpoint: Checkpoint, job: Job) -> bool:
    """Return whether ``job`` distributes or stacks parameters differently from the run that wrote ``checkpoint``."""
    saved = _build_saved_job(checkpoint, job)
    describe = attrgetter("mesh", "batched", "shard_dims", "pads_stacks")
    return describe(saved) != describe(job)


def upgrade_on_saved_mesh(checkpoint: Checkpoint, scenario: Scenario, job: Job) -> tuple[Checkpoint, list[str]]:
    """Return ``checkpoint`` with its worker states in the current format, and notes on reinitialized state."""
    if not checkpoint.needs_restacking:
        return checkpoint, []
    old = _build_saved_job(checkpoint, job)
    stacked = SavedBlock.from_bytes(checkpoint.blocks[0][1], META).form == "cohort"
    build = LocalEngine.stacked if stacked else LocalEngine.inline
    with build(build_program(scenario, old), old.mesh, build_wiring(scenario), scenario.seed) as engine:
        parts, notes = upgrade_states(checkpoint, engine, old)
    return replace(checkpoint, blocks=list(parts)), notes


def reshard_checkpoint(
    checkpoint: Checkpoint, engine: StateSource, schedule: Schedule, job: Job
) -> tuple[list[SerializedBlock], list[str]]:
    """Return the worker states for the mesh of ``job``, and notes on state that was not carried over unchanged.

    Args:
        checkpoint: a checkpoint whose worker states are in the current format (:func:`upgrade_on_saved_mesh`).
        engine: an engine that has started but not run a step. Its initial states serve as templates.

    Raises:
        InputError: if some state has no equivalent on the new mesh.
    """
    old = _build_saved_job(checkpoint, job)
    notes: list[str] = []
    try:
        saved = _split_blocks((SavedBlock.from_bytes(data) for _, data in checkpoint.blocks), old.mesh)
        blocks = [SavedBlock.from_bytes(data) for _, data in engine.save()]
        states = schedule.reshard(old, job, saved, _split_blocks(blocks, job.mesh), notes.append)
    except InputError as error:
        before, after = (f"{mesh.replicas} replicas x {mesh.shards} shards" for mesh in (old.mesh, job.mesh))
        raise InputError(
            f"mesh: got {after} for the checkpoint {str(checkpoint.folder)!r}, which cannot be resharded: {error}. "
            f"Nothing was changed; expected its mesh of {before}, or a new run"
        ) from error
    workers = [state for replica in states for state in replica]
    return [_fill_block(block, workers, job.mesh) for block in blocks], list(dict.fromkeys(notes))


def _may_regroup(scenario: Scenario, checkpoint: Checkpoint) -> bool:
    """Return whether the settings may stack other groups of workers than those that wrote ``checkpoint``."""
    saved, now = checkpoint.scenario["engine"], scenario.engine.model_dump()
    is_stacked = any("stacked" in (engine["name"], engine.get("block")) for engine in (saved, now))
    return is_stacked and any(saved.get(key) != now[key] for key in ("name", "block", "actors", "workers_per_actor"))


def _regroup(checkpoint: Checkpoint, engine: StateSource, mesh: MeshShape) -> Sequence[SerializedBlock] | None:
    """Return the unchanged states of all workers, in the groups and the form that ``engine`` has.

    The result is None if they include a wrapped torch optimizer's, which only its own resharding can divide.
    """
    saved = [SavedBlock.from_bytes(data) for _, data in checkpoint.blocks]
    blocks = [SavedBlock.from_bytes(data) for _, data in engine.save()]
    if [(block.form, block.workers) for block in saved] == [(block.form, block.workers) for block in blocks]:
        return [SerializedBlock(*block) for block in checkpoint.blocks]
    if any(has_wrapped_optimizer(block.states) for block in saved):
        return None
    workers = [state for replica in _split_blocks(saved, mesh) for state in replica]
    return [_fill_block(block, workers, mesh) for block in blocks]


def _build_saved_job(checkpoint: Checkpoint, job: Job) -> Job:
    mesh = checkpoint.scenario["mesh"]
    saved = replace(
        job,
        mesh=MeshShape(mesh["replicas"], mesh["shards"]),
        batched=mesh.get("matrix_batches") is not None,
        pads_stacks=checkpoint.pads_stacks,
    )
    return replace(saved, shard_dims=select_shard_dims(saved) if mesh.get("shard_dim") else {})


def _split_blocks(blocks: Iterable[SavedBlock], mesh: MeshShape) -> Grid:
    """Return each worker's own state, whichever engine saved the ``blocks``."""
    states: list[Any] = []
    for block in blocks:
        if block.form == "cohort":
            shards = block_submesh(mesh, block.workers).shards
            states += [select_worker(block.states[0], *divmod(i, shards)) for i in range(len(block.workers))]
        else:
            states += block.states
    return _to_grid(states, mesh.shards)


def _fill_block(initial: SavedBlock, workers: list[Any], mesh: MeshShape) -> SerializedBlock:
    """Serialize the states of the workers of ``initial``, in its form."""
    states = workers[initial.workers.start : initial.workers.stop]
    if initial.form == "cohort":
        states = [stack_workers(_to_grid(states, block_submesh(mesh, initial.workers).shards), initial.states[0])]
    return SerializedBlock(initial.workers, replace(initial, states=_copy_tensors(states)).to_bytes())


def _copy_tensors(state: Any) -> Any:
    """Give each tensor its own contiguous storage, since resharding returns views and shares them between workers."""
    if isinstance(state, dict):
        return {key: _copy_tensors(item) for key, item in state.items()}
    if isinstance(state, list):
        return [_copy_tensors(item) for item in state]
    return state.clone(memory_format=torch.contiguous_format) if isinstance(state, torch.Tensor) else state


def _to_grid(states: list[Any], shards: int) -> Grid:
    return [states[first : first + shards] for first in range(0, len(states), shards)]
