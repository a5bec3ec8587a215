"""The part of a parameter that one worker of a plan gets under tensor and expert parallelism, before FSDP shards it."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from simdist.program.mesh import Axis, MeshShape
from simdist.program.worker import Worker


class Placement(NamedTuple):
    """The division of a model's parameter among workers that never gather it.

    All ranks of a group send the same shapes, and a plan has no values, so rank 0 stands for each of them.

    Attributes:
        tensor: The number of slices on the axis ``tensor``.
        tensor_dim: The sliced dimension, counted from the end.
        experts: The number of parts on the axis ``experts``, each of which has its own experts.
    """

    tensor: int = 1
    tensor_dim: int = -1
    experts: int = 1

    def join_slices(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of all tensor-parallel slices together, given that of one."""
        return tuple(n * self.tensor if dim == self.tensor_dim else n for dim, n in enumerate(shape, -len(shape)))

    def make_tensor_axis(self, worker: Worker) -> Axis:
        """Return the axis of the slices, with the label of ``worker``."""
        return Axis.from_rank("tensor", self.tensor, 0, worker.mesh.workers.label)

    def restrict_mesh(self, mesh: MeshShape) -> MeshShape:
        """Return the replicas and shards that have the same part of the parameter."""
        return mesh if self.experts == 1 else MeshShape(mesh.replicas, mesh.shards // self.experts)

    def restrict_worker(self, worker: Worker) -> Worker:
        """Return a handle whose shards are those of :meth:`restrict_mesh`."""
        if self.experts == 1:
            return worker
        shards = worker.mesh.shards
        axis = Axis.from_rank("expert_shards", shards.size // self.experts, 0, shards.label)
        return replace(worker, mesh=replace(worker.mesh, shards=axis))


#: The placement of a parameter that only FSDP divides.
UNSPLIT = Placement()
