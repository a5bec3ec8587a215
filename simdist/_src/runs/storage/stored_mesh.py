"""The mesh of a stored run."""

from __future__ import annotations

from collections.abc import Iterable

from simdist._src.runs.storage.run_reader import Run
from simdist._src.worker.program.mesh_shape import MeshShape

BUBBLES_NOTE = "In a pipeline, exposed communication is all idle time, including the bubbles."


def get_mesh_shape(run: Run) -> MeshShape:
    """Return the run's mesh; after a resume on another mesh, the last one."""
    mesh = run.scenario.get("mesh") or {}
    return MeshShape(*(mesh.get(axis) or 1 for axis in ("replicas", "shards", "stages", "tensor", "experts")))


def has_pipeline(runs: Iterable[Run]) -> bool:
    """Return whether any run has several stages, so that its exposed time includes pipeline bubbles."""
    return any(get_mesh_shape(run).stages > 1 for run in runs)
