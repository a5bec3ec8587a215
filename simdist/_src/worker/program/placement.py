"""How tensor and expert parallelism split a parameter before FSDP shards it, for dry runs on meta tensors."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from simdist._src.worker.program.mesh import Axis, MeshShape
from simdist._src.worker.program.worker import Worker


class Placement(NamedTuple):
    """How tensor and expert parallelism split a parameter in a dry run. FSDP's all-gather does not undo these splits.

    Attributes:
        tensor: The number of tensor-parallel slices.
        tensor_dim: The sliced dimension, counted from the end.
        experts: The expert-parallel degree, or 1 if the parameter does not belong to MoE experts.
    """

    tensor: int = 1
    tensor_dim: int = -1
    experts: int = 1

    def join_slices(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the concatenated tensor-parallel slices, given the shape of one slice."""
        return tuple(n * self.tensor if dim == self.tensor_dim else n for dim, n in enumerate(shape, -len(shape)))

    def make_tensor_axis(self, worker: Worker) -> Axis:
        """Return the tensor-parallel process group. Its collectives are logged under ``worker``'s current log label.

        The group rank is always 0: all ranks send the same shapes, so rank 0 stands for all of them.
        """
        return Axis.from_rank("tensor", self.tensor, 0, worker.mesh.workers.label)

    def restrict_mesh(self, mesh: MeshShape) -> MeshShape:
        """Return the mesh on which FSDP shards a parameter. For MoE experts, ``shards`` is divided by the EP degree."""
        return mesh if self.experts == 1 else MeshShape(mesh.replicas, mesh.shards // self.experts)

    def restrict_worker(self, worker: Worker) -> Worker:
        """Return ``worker`` with its FSDP group narrowed to the ranks that hold the same MoE experts as it does."""
        if self.experts == 1:
            return worker
        shards = worker.mesh.shards
        axis = Axis.from_rank("expert_shards", shards.size // self.experts, 0, shards.label)
        return replace(worker, mesh=replace(worker.mesh, shards=axis))


#: The placement of a parameter that only FSDP divides.
UNSPLIT = Placement()
