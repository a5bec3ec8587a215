"""The process groups that an optimizer uses, by mesh axis: ``replicas`` (DDP or HSDP copies) and ``shards`` (FSDP)."""

from __future__ import annotations

import warnings
from collections import defaultdict
from copy import deepcopy
from typing import Any, TypeAlias

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel import DistributedDataParallel

from simdist._src.base.errors import InputError
from simdist._src.engines.inline import InlineOps
from simdist._src.extras.real_jobs.collectives import AxisGroups
from simdist._src.extras.real_jobs.param_stack import find_split_dims
from simdist._src.extras.real_jobs.reduction_takeover import find_fsdp_replicas
from simdist._src.worker.program import Axis, Worker
from simdist._src.worker.program.mesh import Mesh
from simdist._src.worker.program.transfer_labels import DEFAULT_OPTIONS, ExchangeOptions, Label

Replicas: TypeAlias = nn.Module | DeviceMesh | dist.ProcessGroup | None


class ProcessGroups:
    """The process groups over which an optimizer communicates.

    Attributes:
        ddp: The DDP module whose gradient all-reduce the optimizer replaces, if any.
        replicas: The data-parallel mesh axis that the optimizer synchronizes; of size one if gradients arrive averaged.
        is_local: Whether the replicas train independently and only merge their weights periodically, as in DiLoCo.
        by_axis: The process group of each mesh axis (``replicas``, ``shards``), by name.
        hybrid_params: The parameters under HSDP or ``replicate``, whose all-reduce the optimizer replaces.
    """

    hybrid_params: frozenset[Tensor] = frozenset()
    _required_key: str | None = None
    is_local = False
    _waiting_key: str | None = None

    def __init__(self, replicas: Replicas, options: ExchangeOptions = DEFAULT_OPTIONS) -> None:
        self._options = options
        self.ddp: DistributedDataParallel | None = None
        group: object = replicas
        if isinstance(replicas, nn.Module):
            self.ddp = next((m for m in replicas.modules() if isinstance(m, DistributedDataParallel)), None)
            group = find_replica_group(replicas) if self.ddp is None else self.ddp.process_group
            self._waiting_key = None if dist.is_initialized() else "replicas"
        elif isinstance(replicas, DeviceMesh) and replicas.ndim == 1:
            group = replicas.get_group()
        if group is not None and not isinstance(group, dist.ProcessGroup):
            got = replicas if isinstance(replicas, DeviceMesh) else f"a value of type {type(replicas).__name__}"
            raise InputError(
                f"replicas: got {got}; expected the model, a process group or a "
                "one-dimensional DeviceMesh such as mesh['replicate']"
            )
        self.by_axis = AxisGroups({} if group is None else {"replicas": group})
        self.replicas = self._make_axis("replicas")

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if not isinstance(state["by_axis"], AxisGroups):  # a pickle may hold a plain dict
            self.by_axis = AxisGroups(state["by_axis"])

    def __deepcopy__(self, memo: dict[int, Any]) -> ProcessGroups:
        """Return a copy that uses the same process groups, which cannot be copied."""
        copy = memo[id(self)] = ProcessGroups(self.by_axis.get("replicas"), self._options)
        copy.by_axis = AxisGroups(self.by_axis)
        copy.is_local = self.is_local
        copy.ddp = deepcopy(self.ddp, memo)
        return copy

    def require_replicas(self, key: str) -> None:
        """Record that the optimizer option named ``key`` needs a process group of data-parallel replicas.

        Raises InputError if the world size exceeds 1 and the optimizer's constructor got no such group as ``replicas``.
        """
        self._required_key = key
        if not dist.is_initialized():
            self._waiting_key = key
        elif "replicas" not in self.by_axis and dist.get_world_size() > 1:
            raise InputError(
                f"{key}: got a value without replicas, between which it applies; expected replicas=model under DDP, "
                "or replicas=mesh['replicate']"
            )

    def check_initialized_first(self) -> None:
        """Raise InputError if an option needs a process group that the script initialized after the optimizer."""
        if self._waiting_key is not None and dist.is_initialized() and dist.get_world_size() > 1:
            raise InputError(
                f"{self._waiting_key}: got an optimizer that was created before the process group; expected it to be "
                "created with replicas=model after init_process_group, Accelerator or TrainingArguments"
            )
        self._waiting_key = None

    def replace_replicas(self, group: dist.ProcessGroup | None) -> None:
        """Set the process group over which the optimizer synchronizes data-parallel replicas. Pass None for no group.

        Some options, such as gradient compression, need a group at world size > 1. Passing None then raises InputError.
        """
        self.by_axis.pop("replicas", None)
        if group is not None:
            self.by_axis["replicas"] = group
        self.replicas = self._make_axis("replicas")
        if self._required_key is not None:
            self.require_replicas(self._required_key)

    def is_replica_group(self, group: dist.ProcessGroup) -> bool:
        """Return whether ``group`` has the same ranks as the data-parallel group that the optimizer synchronizes."""
        own = self.by_axis.get("replicas")
        return own is not None and dist.get_process_group_ranks(own) == dist.get_process_group_ranks(group)

    def connects_replicas(self, group: dist.ProcessGroup) -> bool:
        """Return whether ``group`` has ranks of several of the replicas that the optimizer synchronizes."""
        own = self.by_axis.get("replicas")
        return (
            own is not None and len({*dist.get_process_group_ranks(own)} & {*dist.get_process_group_ranks(group)}) > 1
        )

    @property
    def grad_axis(self) -> Axis:
        """The mesh axis over which gradients are averaged: the replicas, or an axis of size one in local SGD."""
        return Axis.from_rank("replicas", 1, 0) if self.is_local else self.replicas

    @property
    def has_placeholders(self) -> bool:
        """Whether the script runs under the simulator (``simdist launch``) on tensors without real values."""
        return any(getattr(group, "has_placeholders", False) for group in self.by_axis.values())

    def find_shard_axis(self, name: str, param: Tensor) -> str | None:
        """Register the process group that shards dim 0 of ``param``; return its mesh axis name, or None if unsharded.

        Raises InputError if ``param`` is sharded in another way, or FSDP already reduces it over the replicas.
        """
        if not isinstance(param, DTensor):
            return None
        mesh = param.device_mesh
        split = find_split_dims(param)
        if [param.placements[dim] for dim in split] not in ([], [Shard(0)]):
            raise InputError(
                f"got the placements {param.placements} for {name!r}; expected Shard(0) on at most one mesh dimension, "
                "which is the default of fully_shard"
            )
        if "replicas" in self.by_axis:
            peers = set(dist.get_process_group_ranks(self.by_axis["replicas"]))
            if len(common := peers.intersection(mesh.mesh.flatten().tolist())) > 1 and param not in self.hybrid_params:
                raise InputError(
                    f"replicas: got the ranks {sorted(common)}, over which FSDP already reduces {name!r}; expected "
                    "replicas=model on an HSDP mesh, or no replicas"
                )
        elif mesh.size() < dist.get_world_size():
            warnings.warn(
                f"the parameters' mesh has {mesh.size()} of {dist.get_world_size()} ranks. If the other ranks are "
                "replicas and not pipeline stages, pass replicas=mesh['replicate'], or they will diverge",
                stacklevel=1,
            )
        if not split:
            return None
        group = mesh.get_group(split[0])
        known = (axis for axis, other in self.by_axis.items() if other is group and axis.startswith("shards"))
        axis = next(known, f"shards#{len(self.by_axis)}" if "shards" in self.by_axis else "shards")
        self.by_axis[axis] = group
        return axis

    def make_worker(self, shard_axis: str | None, seed: int) -> Worker:
        """Return a handle for collectives over the replicas and the FSDP axis ``shard_axis``. ``seed`` is for RNGs."""
        replicas = self.replicas
        shards = Axis.from_rank("shards", 1, 0) if shard_axis is None else self._make_axis(shard_axis)
        assert replicas.index is not None
        assert shards.index is not None
        index = replicas.index * shards.size + shards.index
        count = replicas.size * shards.size
        name = shards.name if replicas.size == 1 else replicas.name if shards.size == 1 else "workers"
        if name == "workers" and (index, count) == (dist.get_rank(), dist.get_world_size()):
            assert dist.group.WORLD is not None
            self.by_axis[name] = dist.group.WORLD
        mesh = Mesh(replicas, shards, Axis.from_rank(name, count, index))
        return Worker(index, count, mesh, seed, InlineOps(index, count)).with_options(self._options)

    async def count(self, flags: Tensor) -> Tensor:
        """Return, for each 0/1 flag in ``flags``, how many ranks set that flag across all FSDP shards and replicas."""
        for name in sorted(self.by_axis.keys() - {"workers"}, reverse=True):
            flags = await self._make_axis(name).sum(flags)
        return flags

    def collect_sent_bytes(self) -> dict[str, int]:
        """Return the bytes that this rank has sent over each axis since the last call."""
        totals: dict[str, float] = defaultdict(float)
        logged = self.by_axis.sent[:]  # a transfer in the background may append more
        del self.by_axis.sent[: len(logged)]
        for axis, size in logged:
            totals[axis.partition("#")[0]] += size
        return {axis: round(total) for axis, total in totals.items()}

    def _make_axis(self, name: str) -> Axis:
        group = self.by_axis.get(name)
        if group is None:
            return Axis.from_rank(name, 1, 0)
        return Axis.from_rank(name, group.size(), group.rank(), Label(options=self._options))


def find_replica_group(module: nn.Module) -> dist.ProcessGroup | None:
    """Return the process group that connects the replicas of ``module``. The module must have no DDP wrapper.

    HSDP and ``replicate`` give their replicate group. Plain FSDP has no replicas and gives None. An unsharded model
    gives the world group.
    """
    if any(isinstance(param, DTensor) for param in module.parameters()):
        return next(iter(find_fsdp_replicas(module).values()), None)
    return dist.group.WORLD
