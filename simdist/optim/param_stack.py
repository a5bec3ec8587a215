"""A script's parameters as the stacks that rules update."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from simdist.optimizers.base import Rule
from simdist.optimizers.cost_accounting import apply_update
from simdist.optimizers.param_groups import Assignment, restore_unused_params
from simdist.program import Worker
from simdist.program.state_serialization import iter_tensors


class ParamInfo(NamedTuple):
    """A parameter as :func:`simdist.optimizers.param_groups.stacks` sees it."""

    name: str
    shape: tuple[int, ...]
    role: str

    @classmethod
    def from_param(cls, name: str, param: Tensor, role: str) -> ParamInfo:
        """Describe ``param``, flattened to at most two dimensions unless its role is ``stacked``."""
        shape = tuple(param.shape) or (1,)
        if role == "stacked":
            return cls(name, shape, "matrix")
        return cls(name, shape if len(shape) <= 2 else (shape[0], prod(shape[1:])), role)


def to_local(x: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor itself."""
    return x.to_local() if isinstance(x, DTensor) else x


def find_split_dims(x: DTensor) -> list[int]:
    """Return the dimensions of the mesh whose ranks hold different parts of ``x``."""
    return [dim for dim, one in enumerate(x.placements) if not one.is_replicate() and x.device_mesh.size(dim) > 1]


def pad_rows(x: Tensor, rows: int) -> Tensor:
    """Append zeros along dimension 0, because FSDP2's last shards can be shorter than the others, or empty."""
    return x if len(x) == rows else torch.cat([x, x.new_zeros((rows - len(x), *x.shape[1:]))])


class ParamStack:
    """Parameters of one group that have the same shape, dtype and sharding, with their optimizer state.

    Attributes:
        group: Index of the parameter group.
        params: The parameters by name, in stack order.
        formats: The result of :meth:`read_formats` for which the state was created.
        rows: Length of dimension 0 in a padded shard.
        shard_axis: The name of the axis over which the rows are sharded, if any.
        state: The rule's state for the whole stack.
        bucket: The index of the bucket in which the stack is updated during the backward pass.
    """

    #: A class attribute, because earlier pickles lack it.
    bucket = 0

    def __init__(self, assignment: Assignment, params: Mapping[str, Tensor], group: int, worker: Worker) -> None:
        self.assignment, self.group, self.worker = assignment, group, worker
        self.params = {name: params[name] for name in assignment.parameters}
        self.formats = self.read_formats()
        self.shard_axis = worker.mesh.shards.name if worker.mesh.shards.size > 1 else None
        self.rows = -(-assignment.shape[0] // worker.mesh.shards.size)
        self.state: Any = assignment.rule.init(assignment.stack, self._stack_params(), assignment.worker(worker))

    def __getstate__(self) -> dict[str, Any]:
        # A worker cannot be pickled, so the stack's owner creates another from ``shard_axis``.
        return {key: value for key, value in vars(self).items() if key != "worker"}

    @property
    def syncs_replicas(self) -> bool:
        """Whether the rule takes each replica's own gradient, and synchronizes the replicas itself."""
        stack = self.assignment.stack
        return stack.mesh.replicas > 1 and self.assignment.rule.syncs_replicas(stack.shape, stack.mesh)

    def read_formats(self) -> dict[str, tuple[object, ...]]:
        """Return the properties of each parameter that ``module.to`` or an assignment to ``data`` can change."""
        return {name: (isinstance(x, DTensor), x.shape, x.dtype, x.device) for name, x in self.params.items()}

    def to_shard(self, x: Tensor) -> Tensor:
        """Return this rank's padded shard ``[rows, ...]`` of a parameter or its gradient."""
        return pad_rows(to_local(x).reshape(-1, *self.assignment.shape[1:]), self.rows)

    def _stack_params(self) -> Tensor:
        return self.assignment.joined({name: self.to_shard(param) for name, param in self.params.items()})

    def prepare_update(self, settings: UpdateSettings) -> StackUpdate:
        """Return an update that starts from a copy of the current parameters."""
        return StackUpdate(self, settings, self._stack_params())


class UpdateSettings(NamedTuple):
    """What a parameter group sets for one step of a stack. ``negates`` flips the gradients, as ``maximize`` does."""

    rule: Rule
    lr: float
    decay: float
    negates: bool


class StackUpdate:
    """One step of a stack, which changes neither the parameters nor the state until :meth:`commit`."""

    def __init__(self, stack: ParamStack, settings: UpdateSettings, x: Tensor) -> None:
        self.stack = stack
        self._settings = settings
        self._x = x
        self._state = stack.state
        self._versions = [tensor._version for tensor in iter_tensors(stack.state)]
        self._result: tuple[dict[str, Tensor], Any] | None = None

    def is_current(self, settings: UpdateSettings) -> bool:
        """Return whether the parameters, the state and the settings are still those from which the update started."""
        stack = self.stack
        versions = [tensor._version for tensor in iter_tensors(stack.state)]
        is_same = settings == self._settings and stack.state is self._state and versions == self._versions
        return is_same and torch.equal(stack._stack_params(), self._x)

    async def compute(self, grads: Mapping[Tensor, Tensor]) -> None:
        """Compute the new state, and the new value of each parameter that has a padded gradient shard in ``grads``."""
        stack = self.stack
        rule, lr, decay, negates = self._settings
        a = replace(stack.assignment, rule=rule, stack=replace(stack.assignment.stack, decay=decay))
        x = self._x
        used = {name: param in grads for name, param in stack.params.items()}
        shards = {n: grads[p] if used[n] else torch.zeros_like(stack.to_shard(p)) for n, p in stack.params.items()}
        grad = a.joined({name: -shard for name, shard in shards.items()} if negates else shards).to(x.dtype)
        worker = a.worker(stack.worker).labelled("optimizer", a.stack.title)
        new, state = await apply_update(a, x, grad, self._state, lr, worker)
        worker.observations.clear()
        if not all(used.values()):
            flags = {name: torch.tensor(flag, device=x.device) for name, flag in used.items()}
            new, state = restore_unused_params(a, flags, (x, self._state), (new, state))
        self._result = {name: shard for name, shard in a.parted(new).items() if used[name]}, state

    def commit(self) -> None:
        """Overwrite the parameters in place and replace the state with the results of :meth:`compute`."""
        assert self._result is not None
        shards, self.stack.state = self._result
        for name, shard in shards.items():
            local = to_local(self.stack.params[name])
            local.copy_(shard[: len(local) if local.ndim else 1].reshape(local.shape))
