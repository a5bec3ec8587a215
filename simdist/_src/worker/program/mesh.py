"""Collectives for simulated workers, on the process groups of a device mesh (see :mod:`.program.mesh_shape`).

A collective on a group of one rank returns its input: nothing is encoded, sent or recorded.

Always address tensor dimensions by negative indices, because the ``stacked`` engine batches many workers into one
tensor by adding two leading dimensions, (replicas, shards). Each has the size of its mesh axis, or size one if all
ranks hold the same value.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from simdist._src.base.compute_types import GradientReadiness
from simdist._src.base.errors import ProgramError
from simdist._src.worker.program.mesh_shape import MeshShape as MeshShape
from simdist._src.worker.program.mesh_shape import parse_axis as parse_axis
from simdist._src.worker.program.requests import AllGather, AllToAll, Broadcast, Reduce, ReduceScatter, takes_one_hop
from simdist._src.worker.program.suspend import issue_request
from simdist._src.worker.program.transfer_labels import DIAGNOSTIC, Label, Wire, cached_label

ChunkFn = Callable[[Any, int], Any]


#: Default label for unlabeled transfers.
NO_LABEL = Label()


@dataclass(frozen=True, eq=False)
class Axis:
    """One worker's process group along one axis of the device mesh, such as ``worker.mesh.replicas``.

    The methods are the group's collectives. In each, ``wire`` is the tensor's role, such as ``"grads"``, which selects
    its configured encoding. ``part`` is a suffix for the tensor's name in the communication log.

    Attributes:
        name: The name of the axis, such as ``replicas``, or of a subgroup, such as ``replicas[0,2]``.
        size: Size of the process group.
        index: This worker's group rank, or None if all ranks run as one batch on stacked tensors.
    """

    name: str
    size: int
    index: int | None
    take: ChunkFn
    #: Default label under which transfers on this axis are logged (see :meth:`Mesh.labelled`).
    label: Label = NO_LABEL

    @classmethod
    def from_rank(cls, name: str, size: int, index: int, label: Label = NO_LABEL) -> Axis:
        """Create rank ``index``'s view of a process group. ``label`` tags its collectives in the communication log."""
        return cls(name, size, index, partial(_take_chunk, index, size), label)

    @property
    def one_hop(self) -> bool:
        """Whether this process group has two replicas that swap whole tensors instead of running an all-reduce."""
        return takes_one_hop(self, self.label)

    def _label(self, part: str, wire: Wire | None) -> Label:
        default = self.label
        if not part and wire in (None, default.wire):
            return default
        tensor = f"{default.tensor}:{part}" if part else default.tensor
        return cached_label(
            default.purpose,
            tensor,
            wire or default.wire,
            default.encoding,
            default.encode,
            default.decode,
            default.method,
            default.options,
            default.scope,
            default.owners,
            default.padding,
        )

    async def sum(self, x: Any, *, part: str = "", wire: Wire | None = None) -> Any:
        """All-reduce ``x`` with a deterministic sum. The result has the shape of ``x``.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        """
        if self.size == 1:
            return x
        return await issue_request(Reduce(self, x, mean=False, label=self._label(part, wire)))

    async def mean(
        self, x: Any, *, part: str = "", wire: Wire | None = None, gradients: tuple[GradientReadiness, ...] = ()
    ) -> Any:
        """All-reduce ``x`` and divide by the group size. The result has the shape of ``x``.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        ``gradients`` gives the size and ready time of each gradient in ``x``, to simulate DDP's overlap with backward.
        """
        if self.size == 1:
            return x
        return await issue_request(self.mean_request(x, part=part, wire=wire, gradients=gradients))

    def mean_request(
        self, x: Any, *, part: str = "", wire: Wire | None = None, gradients: tuple[GradientReadiness, ...] = ()
    ) -> Reduce:
        """Return an object that describes the all-reduce that :meth:`mean` runs for these arguments; send nothing."""
        return Reduce(self, x, mean=True, label=self._label(part, wire), gradients=gradients)

    async def all_gather(self, x: Any, dim: int, *, part: str = "", wire: Wire | None = None) -> Any:
        """All-gather: concatenate every rank's ``x`` along ``dim``, in rank order. ``dim`` must be negative.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        """
        if self.size == 1:
            return x
        return await issue_request(self.all_gather_request(x, dim, part=part, wire=wire))

    def all_gather_request(self, x: Any, dim: int, *, part: str = "", wire: Wire | None = None) -> AllGather:
        """Return an object that describes the collective that :meth:`all_gather` runs for these arguments."""
        return AllGather(self, x, dim=_from_end(dim), label=self._label(part, wire))

    async def reduce_scatter(
        self, x: Any, dim: int, *, mean: bool = False, part: str = "", wire: Wire | None = None
    ) -> Any:
        """Sum or average ``x`` over the group, split the result evenly along ``dim`` and return this rank's chunk.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        """
        if self.size == 1:
            return x
        return await issue_request(self.reduce_scatter_request(x, dim, mean=mean, part=part, wire=wire))

    def reduce_scatter_request(
        self, x: Any, dim: int, *, mean: bool = False, part: str = "", wire: Wire | None = None
    ) -> ReduceScatter:
        """Return an object that describes the collective that :meth:`reduce_scatter` runs for these arguments."""
        return ReduceScatter(self, x, dim=_from_end(dim), mean=mean, label=self._label(part, wire))

    async def all_to_all(
        self, x: Any, *, split_dim: int, concat_dim: int, part: str = "", wire: Wire | None = None
    ) -> Any:
        """Split ``x`` evenly along ``split_dim``, send chunk j to rank j and concatenate the received chunks.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        """
        if self.size == 1:
            return x
        label = self._label(part, wire)
        return await issue_request(AllToAll(self, x, _from_end(split_dim), _from_end(concat_dim), label))

    async def broadcast(self, x: Any, root: int = 0, *, part: str = "", wire: Wire | None = None) -> Any:
        """Return rank ``root``'s ``x`` on every rank. All ranks must pass tensors of the same shape.

        ``wire`` is ``x``'s role (e.g. ``"grads"``) and selects its encoding. ``part`` tags ``x`` in the traffic log.
        """
        if not 0 <= root < self.size:
            raise ProgramError(
                f"got root {root} on axis {self.name!r}; expected a group rank from 0 to {self.size - 1}"
            )
        if self.size == 1:
            return x
        return await issue_request(Broadcast(self, x, root, self._label(part, wire)))

    def share(self, x: Any, dim: int) -> Any:
        """Split ``x`` evenly along ``dim`` (negative) and return this rank's chunk, without communication."""
        if self.size == 1:
            return x
        return self.take(x, _from_end(dim))

    def labelled(self, label: Label) -> Axis:
        # Faster than dataclasses.replace(); every worker calls this about twenty times per step.
        return Axis(self.name, self.size, self.index, self.take, label)


_ONE_STAGE = Axis("stages", 1, 0, lambda x, dim: x)


@dataclass(frozen=True, eq=False)
class Mesh:
    """One worker's process groups: ``replicas`` for DDP, ``shards`` for FSDP and ``stages`` for pipeline parallelism.

    ``workers`` is the group of all ranks or, in a pipeline, of all ranks in this worker's stage.
    """

    replicas: Axis
    shards: Axis
    workers: Axis
    stages: Axis = _ONE_STAGE

    def labelled(self, label: Label) -> Mesh:
        """Return a copy of the mesh whose collectives are logged with the purpose and tensor name in ``label``."""
        stages = self.stages if self.stages.size == 1 else self.stages.labelled(label)
        return Mesh(self.replicas.labelled(label), self.shards.labelled(label), self.workers.labelled(label), stages)

    def among(self, replicas: Sequence[int]) -> Mesh:
        """Return a mesh whose collectives span only the given ``replicas``, which must include this worker's."""
        own = self.replicas.index
        worker = self.workers.index
        ranks = sorted(map(int, replicas))
        if len(ranks) == self.replicas.size and ranks == list(range(len(ranks))):
            return self
        if own is None or worker is None:
            raise ProgramError(f"got the subgroup {ranks} on stacked workers; expected a schedule with uniform = False")
        if own not in ranks or len(set(ranks)) < len(ranks) or not 0 <= ranks[0] <= ranks[-1] < self.replicas.size:
            raise ProgramError(
                f"got the subgroup {ranks} on replica {own}; expected distinct replicas from 0 to "
                f"{self.replicas.size - 1} that include it"
            )
        parent = parse_axis(self.replicas.name)[1] or range(self.replicas.size)
        members = ",".join(str(parent[rank]) for rank in ranks)
        shards = self.workers.size // self.replicas.size
        place = ranks.index(own)

        def restrict(axis: Axis, size: int, index: int) -> Axis:
            return Axis.from_rank(f"{parse_axis(axis.name)[0]}[{members}]", size, index, axis.label)

        workers = restrict(self.workers, len(ranks) * shards, place * shards + worker % shards)
        return Mesh(restrict(self.replicas, len(ranks), place), self.shards, workers, self.stages)

    def alone(self) -> Mesh:
        """Return a single-worker mesh, on which every collective returns its input."""
        return Mesh(*(replace(axis, size=1, index=0) for axis in (self.replicas, self.shards, self.workers)))

    def measuring(self) -> Mesh:
        """Return a copy of the mesh on which collectives cost no simulated bytes or time. Use it for diagnostics."""
        return self.labelled(cached_label(DIAGNOSTIC, "", "statistics"))


async def gather_secondary(shards: Axis, x: Any, wire: Wire | None) -> Any:
    """Repeat the all-gather of the flat shard ``x`` from the secondary shards; see :class:`AllGather`."""
    return await issue_request(replace(shards.all_gather_request(x, -1, wire=wire), is_secondary=True))


def _take_chunk(index: int, size: int, x: Any, dim: int) -> Any:
    length, rest = divmod(x.shape[dim], size)
    if rest:
        raise ProgramError(f"got {x.shape[dim]} entries in dim {dim} to split over {size} ranks; expected a multiple")
    return x.narrow(dim, index * length, length)


def _from_end(dim: int) -> int:
    assert dim < 0, "dim must be negative, because tensors may have leading worker axes"
    return dim
