"""The division of a parameter by tensor and expert parallelism in ``simdist plan``, before FSDP shards it."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from simdist.program.mesh import Axis, MeshShape
from simdist.program.worker import Worker


class Placement(NamedTuple):
    """How tensor and expert parallelism divide a parameter. Unlike FSDP shards, these parts are never gathered.

    All ranks of a group send the same shapes, and only runs on meta tensors use this, so rank 0 represents all of them.

    Attributes:
        tensor: The number of slices on the axis ``tensor``.
        tensor_dim: The sliced dimension, counted from the end.
        experts: The number of parts on the axis ``experts``, each of which has its own experts.
    """

    tensor: int = 1
    tensor_dim: int = -1
    experts: int = 1

    def join_slices(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the concatenated tensor-parallel slices, given the shape of one slice."""
        return tuple(n * self.tensor if dim == self.tensor_dim else n for dim, n in enumerate(shape, -len(shape)))

    def make_tensor_axis(self, worker: Worker) -> Axis:
        """Return the tensor-parallel process group as seen from rank 0, logging its transfers as ``worker`` does."""
        return Axis.from_rank("tensor", self.tensor, 0, worker.mesh.workers.label)

    def restrict_mesh(self, mesh: MeshShape) -> MeshShape:
        """Return the shape of the submesh that holds the same experts of this parameter; ``mesh`` if none are split."""
        return mesh if self.experts == 1 else MeshShape(mesh.replicas, mesh.shards // self.experts)

    def restrict_worker(self, worker: Worker) -> Worker:
        """Return ``worker`` with its shard group narrowed to the ranks that hold the same experts of this parameter."""
        if self.experts == 1:
            return worker
        shards = worker.mesh.shards
        axis = Axis.from_rank("expert_shards", shards.size // self.experts, 0, shards.label)
        return replace(worker, mesh=replace(worker.mesh, shards=axis))


#: The placement of a parameter that only FSDP divides.
UNSPLIT = Placement()
