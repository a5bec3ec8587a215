"""The assignment of global worker indices to the process groups of a device mesh with named axes.

The mesh is ``replicas`` x ``stages`` x ``shards`` x ``tensor``, with the last axis varying fastest. ``workers`` is the
flattened mesh. ``stage_workers`` flattens only ``replicas`` x ``shards``. Expert parallelism divides ``shards`` into
``expert_shards`` x ``experts``. Ranks along ``expert_shards`` hold FSDP shards of the same experts.
``secondary_shards`` has the N consecutive shards of FSDP2's ``reshard_after_forward=N``.

A *subgroup* such as ``replicas[0,2,3]`` spans only the listed replicas. The name alone identifies the ranks, so a
recorded collective needs no table of groups. A suffix such as ``#1`` distinguishes groups with the same ranks.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import prod

SECONDARY_SHARDS = "secondary_shards"
#: The mesh dimensions that each axis spans, outermost first.
AXES = {
    "replicas": ("replicas",),
    "stages": ("stages",),
    "shards": ("expert_shards", "experts", SECONDARY_SHARDS),
    "expert_shards": ("expert_shards",),
    "experts": ("experts",),
    SECONDARY_SHARDS: (SECONDARY_SHARDS,),
    "tensor": ("tensor",),
    "stage_workers": ("replicas", "expert_shards", "experts", SECONDARY_SHARDS),
    "workers": ("replicas", "stages", "expert_shards", "experts", SECONDARY_SHARDS, "tensor"),
}

_SUBGROUP_NAME = re.compile(r"(replicas|stage_workers|workers)\[([0-9]+(?:,[0-9]+)*)\](?:#[0-9]+)?")


@lru_cache(maxsize=4096)
def parse_axis(name: str) -> tuple[str, tuple[int, ...] | None]:
    """Split a process group's name into its mesh axis and the replicas that it is restricted to, or None for all.

    >>> parse_axis("shards"), parse_axis("replicas[0,2]")
    (('shards', None), ('replicas', (0, 2)))
    """
    match = _SUBGROUP_NAME.fullmatch(name)
    return (match[1], tuple(map(int, match[2].split(",")))) if match else (name, None)


@dataclass(frozen=True)
class MeshShape:
    """The size of each axis of the device mesh: data-parallel replicas, FSDP shards, pipeline stages and TP slices.

    Slice t of shard f of stage s in replica r is worker ``((r * stages + s) * shards + f) * tensor + t``. ``experts``
    is the expert-parallel degree: a model's experts are divided within each group of that many consecutive shards.
    Each group of ``secondary_shards`` consecutive shards keeps a copy of the parameters between forward and backward.
    At most one of the two exceeds 1.
    """

    replicas: int
    shards: int
    stages: int = 1
    tensor: int = 1
    experts: int = 1
    secondary_shards: int = 1

    def __str__(self) -> str:
        stages = f" x {self.stages} stages" if self.stages > 1 else ""
        tensor = f" x {self.tensor} tensor" if self.tensor > 1 else ""
        experts = f" ({self.experts} expert-parallel)" if self.experts > 1 else ""
        secondary = f" ({self.secondary_shards} after forward)" if self.secondary_shards > 1 else ""
        return f"{self.replicas} replicas{stages} x {self.shards} shards{experts}{secondary}{tensor}"

    @property
    def workers(self) -> int:
        return self.replicas * self.stages * self.shards * self.tensor

    @property
    def sizes(self) -> tuple[int, ...]:
        """The axis sizes ``(replicas, shards, stages, tensor)``, then the other fields up to the last above 1."""
        sizes = self.replicas, self.shards, self.stages, self.tensor
        if self.secondary_shards > 1:
            return (*sizes, self.experts, self.secondary_shards)
        return (*sizes, self.experts) if self.experts > 1 else sizes

    @property
    def split_axes(self) -> tuple[str, ...]:
        """The names of the mesh axes that tensor parallelism, expert parallelism and secondary shards add."""
        tensor = ("stage_workers", "tensor") if self.tensor > 1 else ()
        if self.secondary_shards > 1:
            return (*tensor, SECONDARY_SHARDS)
        return (*tensor, "expert_shards", "experts") if self.experts > 1 else tensor

    @property
    def per_stage(self) -> MeshShape:
        """The data-parallel submesh (replicas x shards) that trains one pipeline stage and tensor-parallel slice."""
        return MeshShape(self.replicas, self.shards)

    @property
    def owners(self) -> int:
        """Number of ranks that divide an optimizer's per-matrix work: the FSDP size if above 1, else the DDP size."""
        return self.shards if self.shards > 1 else self.replicas

    @cached_property
    def _dims(self) -> dict[str, tuple[int, int]]:
        """Map each mesh dimension's name to its size and its stride (the step in global rank between neighbors)."""
        consecutive = self.experts * self.secondary_shards
        return {
            "replicas": (self.replicas, self.stages * self.shards * self.tensor),
            "stages": (self.stages, self.shards * self.tensor),
            "expert_shards": (self.shards // consecutive, consecutive * self.tensor),
            "experts": (self.experts, self.tensor),
            SECONDARY_SHARDS: (self.secondary_shards, self.tensor),
            "tensor": (self.tensor, 1),
        }

    def group(self, axis: str, worker: int) -> Sequence[int]:
        """Return the workers in ``worker``'s process group along ``axis``, ordered by group rank.

        ``MeshShape(2, 4)`` has 2 replicas of 4 shards. ``stage_workers`` spans one pipeline stage in all replicas.

        >>> MeshShape(2, 4).group("shards", 5), MeshShape(2, 4).group("replicas", 5)
        (range(4, 8), range(1, 9, 4))
        >>> MeshShape(2, 2, stages=3).group("stage_workers", 9)
        [2, 3, 8, 9]
        """
        if axis == "workers":
            return range(self.workers)
        if axis == "stage_workers":
            return self._list_replica_members(axis, worker, range(self.replicas))
        size, stride = (self.shards, self.tensor) if axis == "shards" else self._dims[axis]
        first = worker - worker // stride % size * stride
        return range(first, first + size * stride, stride)

    def list_members(self, axis: str, worker: int) -> Sequence[int]:
        """Return the global ranks in ``worker``'s process group named ``axis``.

        The name is a mesh axis, or ``workers`` for all ranks. A suffix such as ``[0,2]`` keeps only the ranks that
        belong to data-parallel replicas 0 and 2.

        >>> MeshShape(3, 2).list_members("replicas[0,2]", 5), MeshShape(3, 2).list_members("workers[0,2]", 5)
        ([1, 5], [0, 1, 4, 5])
        """
        base, replicas = parse_axis(axis)
        return self.group(axis, worker) if replicas is None else self._list_replica_members(base, worker, replicas)

    def _list_replica_members(self, axis: str, worker: int, replicas: Sequence[int]) -> list[int]:
        members = [0]
        for name, (size, stride) in self._dims.items():
            spanned = replicas if name == "replicas" else range(size)
            ranks = spanned if name in AXES[axis] else [worker // stride % size]
            members = [first + rank * stride for first in members for rank in ranks]
        return members

    def list_groups(self, axis: str) -> tuple[tuple[int, ...], ...]:
        """Return the global ranks of each process group along mesh axis ``axis``, ordered by the group's first rank."""
        firsts = [0]
        spanned = AXES[parse_axis(axis)[0]]
        for name, (size, stride) in self._dims.items():
            if name not in spanned:
                firsts = [first + rank * stride for first in firsts for rank in range(size)]
        return tuple(tuple(self.list_members(axis, worker)) for worker in firsts)

    def size(self, axis: str) -> int:
        """Return the size of each process group along ``axis``."""
        if parse_axis(axis)[1] is not None:
            return len(self.list_members(axis, 0))
        return prod(self._dims[name][0] for name in AXES[axis])

    def place(self, axis: str, worker: int) -> int:
        """Return the rank of ``worker`` in its process group along ``axis``."""
        if parse_axis(axis)[1] is not None:
            return self.list_members(axis, worker).index(worker)
        rank = 0
        for name in AXES[axis]:
            size, stride = self._dims[name]
            rank = rank * size + worker // stride % size
        return rank
