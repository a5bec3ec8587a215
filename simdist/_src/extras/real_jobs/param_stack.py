"""Stacks of same-shaped parameters, which an optimizer updates together as one batched tensor."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.worker.program import Worker
from simdist._src.worker.program.weight_layout import WeightLayout


class ParamInfo(NamedTuple):
    """A parameter's name, shape and kind (matrix, embedding, ...), by which it is batched with similar ones."""

    name: str
    shape: tuple[int, ...]
    role: str
    inputs_first: bool = False

    @classmethod
    def from_param(cls, name: str, param: Tensor, layout: WeightLayout) -> ParamInfo:
        """Describe ``param``, flattening its shape to at most 2-D unless it is a stack of matrices."""
        return cls(name, layout.to_stored_shape(param.shape), layout.role, bool(layout.inputs_first))


def to_local(x: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself."""
    return x.to_local() if isinstance(x, DTensor) else x


def wrap_shard(x: Tensor, like: Any) -> Tensor:
    """Return the local tensor ``x`` with the sharding of ``like``, without a copy; the inverse of :func:`to_local`."""
    if isinstance(like, DTensor):
        return DTensor.from_local(x, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
    return x


def find_split_dims(x: DTensor) -> list[int]:
    """Return the dimensions of the mesh whose ranks hold different parts of ``x``."""
    return [
        dim
        for dim, placement in enumerate(x.placements)
        if not placement.is_replicate() and x.device_mesh.size(dim) > 1
    ]


def pad_rows(x: Tensor, rows: int) -> Tensor:
    """Pad ``x`` with zeros along dimension 0 to length ``rows``, as FSDP2's last shards can be shorter or empty."""
    return x if len(x) == rows else torch.cat([x, x.new_zeros((rows - len(x), *x.shape[1:]))])


class ParamStack:
    """A stack: parameters of one group with equal shape, dtype and sharding, and their batched optimizer state.

    Attributes:
        group: Index of the parameter group.
        params: The parameters by name, in stack order.
        formats: Each parameter's (is DTensor, shape, dtype, device) when the state was created.
        rows: Length of dimension 0 in a shard, which is zero-padded to the same length on all ranks.
        shard_axis: The name of the axis over which the rows are sharded, if any.
        state: The optimizer state of all the parameters, batched along dimension 0.
        bucket: The index of the stack's gradient bucket. As in DDP, buckets communicate in turn during backward.
        is_exported: Whether a ``state_dict()`` refers to the state's tensors, so that a step must not overwrite them.
    """

    bucket = 0
    is_exported = False

    def __init__(self, assignment: Assignment, params: Mapping[str, Tensor], group: int, worker: Worker) -> None:
        self.assignment = assignment
        self.group = group
        self.worker = worker
        self.params = {name: params[name] for name in assignment.parameters}
        self.formats = self.read_formats()
        self.shard_axis = worker.mesh.shards.name if worker.mesh.shards.size > 1 else None
        self.rows = -(-assignment.shape[0] // worker.mesh.shards.size)
        self.state: Any = assignment.rule.init(assignment.stack, self.stack_params(), self.rule_worker)

    def __getstate__(self) -> dict[str, Any]:
        # The handle for collectives cannot be pickled, so the optimizer creates another from ``shard_axis``.
        return {key: value for key, value in vars(self).items() if key != "worker"}

    @property
    def is_local(self) -> bool:
        """Whether each replica updates these parameters on its own, as in DiLoCo, with its own optimizer state."""
        return self.assignment.stack.mesh.replicas < self.worker.mesh.replicas.size

    @property
    def rule_worker(self) -> Worker:
        """The ``Worker`` through which the optimizer issues collectives. In local SGD, it spans only this replica."""
        return self.assignment.worker(self.worker.within("shards") if self.is_local else self.worker)

    @property
    def syncs_replicas(self) -> bool:
        """Whether the optimizer takes these parameters' unaveraged gradients, and synchronizes the replicas itself."""
        stack = self.assignment.stack
        return stack.mesh.replicas > 1 and self.assignment.rule.syncs_replicas(stack.shape, stack.mesh)

    def read_formats(self) -> dict[str, tuple[object, ...]]:
        """Return ``{name: (is DTensor, shape, dtype, device)}`` for the parameters, to detect casts and moves."""
        return {name: (isinstance(x, DTensor), x.shape, x.dtype, x.device) for name, x in self.params.items()}

    def to_shard(self, x: Tensor) -> Tensor:
        """Return this rank's shard of a parameter or gradient, zero-padded along dimension 0 to the common length."""
        local, shape = to_local(x), (self.rows, *self.assignment.shape[1:])
        return local if local.shape == shape else pad_rows(local.reshape(-1, *shape[1:]), self.rows)

    def stack_params(self) -> Tensor:
        """Return a copy of this rank's shards of the same-shaped parameters, batched along dimension 0."""
        return self.assignment.joined({name: self.to_shard(param) for name, param in self.params.items()})

    def detach_state(self) -> None:
        """Clone the optimizer state if an earlier ``state_dict()`` aliases it, so steps cannot change that dict."""
        if self.is_exported:
            self.state = tree_map_only(Tensor, Tensor.clone, self.state)
            self.is_exported = False

    def write_shard(self, name: str, shard: Tensor) -> None:
        """Copy the padded ``shard`` into the parameter ``name``, unless the two already share memory."""
        local = to_local(self.params[name])
        # A tensor subclass may have no memory of its own, and then has the address zero.
        if not local.data_ptr() or shard.data_ptr() != local.data_ptr():
            local.copy_(shard.flatten()[: local.numel()].view(local.shape))


class UpdateSettings(NamedTuple):
    """One step's optimizer algorithm, learning rate and weight decay. ``maximize`` negates the gradients."""

    rule: Rule
    lr: float
    decay: float
    maximize: bool
