"""One optimizer step for a stack of same-shaped parameters: in place if the optimizer allows it, else on copies."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.extras.real_jobs.collectives import skip_compute
from simdist._src.extras.real_jobs.param_stack import ParamStack, UpdateSettings
from simdist._src.training.optimizers.base import PendingStep
from simdist._src.training.optimizers.cost_accounting import apply_update
from simdist._src.training.optimizers.param_groups import replace_rule, restore_unused_params
from simdist._src.worker.program.state_serialization import iter_tensors


class StackUpdate:
    """One optimizer step for a stack of same-shaped parameters, of which only those in ``used`` have a gradient.

    If ``is_early``, the step starts during backward and may be abandoned, so nothing is written before :meth:`commit`.
    If ``is_in_place``, the update is computed without reading the weights, and :meth:`commit` applies it in place.
    """

    def __init__(self, stack: ParamStack, settings: UpdateSettings, used: Collection[Tensor], is_early: bool) -> None:
        self.stack = stack
        self._settings = settings
        self._is_early = is_early
        self._used = {name: param in used for name, param in stack.params.items()}
        self._dtype = next(iter(stack.params.values())).dtype
        self.is_in_place = all(self._used.values()) and settings.rule.steps_in_place(stack.state, self._dtype)
        self._assignment = replace_rule(stack.assignment, settings.rule, settings.decay)
        self._state = stack.state if is_early else None
        self._versions = [tensor._version for tensor in iter_tensors(self._state)]
        self._pending: PendingStep | None = None
        self._result: tuple[Tensor, Any] | None = None

    def is_current(self, settings: UpdateSettings) -> bool:
        """Return whether this optimizer update, which started during backward, is still valid.

        The optimizer state must be unchanged, and ``settings`` must equal the hyperparameters used at the start.
        """
        versions = [tensor._version for tensor in iter_tensors(self.stack.state)]
        return settings == self._settings and self.stack.state is self._state and versions == self._versions

    async def compute(self, grads: Mapping[Tensor, Tensor]) -> None:
        """Compute the update from this rank's gradient shards, and normally apply it at once.

        An update that starts during backward may be abandoned, so :meth:`commit` applies it later.
        """
        stack = self.stack
        a = self._assignment
        worker = stack.rule_worker.labelled("optimizer", a.stack.title)
        if self.is_in_place:
            if not self._is_early:
                stack.detach_state()
            batches = [self._to_entries(self._read_gradient(grads, param)) for param in stack.params.values()]
            self._pending = await a.rule.begin_in_place(a.stack, batches, stack.state, worker, self._is_early)
        else:
            before = stack.stack_params(), stack.state
            grad = a.joined({name: self._read_gradient(grads, param) for name, param in stack.params.items()})
            self._result = await skip_compute(apply_update(a, before[0], grad, before[1], self._settings.lr, worker))
            if not all(self._used.values()):
                flags = {name: torch.tensor(flag, device=grad.device) for name, flag in self._used.items()}
                self._result = restore_unused_params(a, flags, before, self._result)
        worker.observations.clear()
        if not self._is_early:
            self.commit()

    def commit(self) -> None:
        """Write the computed update to the parameters and the optimizer state."""
        stack = self.stack
        if self._pending is not None:
            stack.detach_state()
            shards = [self._to_entries(stack.to_shard(param)) for param in stack.params.values()]
            self._pending.apply(shards, stack.state, self._settings.lr)
            for name, shard in zip(stack.params, shards, strict=True):
                stack.write_shard(name, shard)
            stack.state = self._pending.finish(stack.state)
        elif self._result is not None:
            new, stack.state = self._result
            for name, shard in self._assignment.parted(new).items():
                if self._used[name]:
                    stack.write_shard(name, shard)
        # A loaded state is contiguous, and matmuls may round differently in another layout, such as that of QR.
        stack.state = tree_map_only(Tensor, Tensor.contiguous, stack.state)
        self._pending = None
        self._result = None

    def _read_gradient(self, grads: Mapping[Tensor, Tensor], param: Tensor) -> Tensor:
        grad = grads.get(param)
        grad = torch.zeros_like(self.stack.to_shard(param)) if grad is None else grad.to(self._dtype)
        return -grad if self._settings.maximize else grad

    def _to_entries(self, shard: Tensor) -> Tensor:
        """Return a parameter's shard, with the leading dimensions of a batch of matrices, such as experts, as one."""
        return shard.flatten(0, -3) if self._assignment.whole else shard
