"""AdamW (Loshchilov & Hutter, arXiv 1711.05101), the baseline for all other optimizers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from simdist._src.base.settings import PositiveFloat
from simdist._src.training.optimizers.adamw_kernel import can_compile, update_compiled
from simdist._src.training.optimizers.base import Decay, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import AdamSettings, MomentOrder, bound_adam_mean, start_average
from simdist._src.training.optimizers.stack import split_like
from simdist._src.worker.linalg.blockwise import iter_blocks, map_blockwise
from simdist._src.worker.program import Worker
from simdist._src.worker.program.state_layout import StateLayout

#: Elements per block on a GPU. Blocks there only limit temporary memory, and each costs a dozen kernel launches.
_DEVICE_BLOCK_ELEMENTS = 2**24
#: Where ``simdist.optim`` runs torch's fused kernel. On a CPU it keeps a run's bits, which a coarse codec depends on.
_FUSED_DEVICES = ("cuda",)


class AdamWState(NamedTuple):
    """AdamW state: first and second moment estimates, and the step count."""

    mean: Tensor
    square: Tensor
    step: Tensor


class AdamWBase(Rule):
    """Base class that implements the AdamW step.

    Attributes:
        betas: decay rates (b1, b2) of the moving averages of the gradient and its square.
        eps: term added to the denominator for numerical stability.
    """

    betas: tuple[Decay, Decay] = (0.9, 0.95)
    eps: PositiveFloat = 1e-8

    elementwise: ClassVar[bool] = True

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> AdamWState:
        mean, square = (start_average(x, beta) for beta in self.betas)
        return AdamWState(mean, square, stack.counter(x))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"step": "shared"}

    @property
    def adam_settings(self) -> AdamSettings:
        return AdamSettings(self.betas, self.eps)

    def describe_moments(self) -> dict[str, MomentOrder]:
        moments: dict[str, MomentOrder] = {"mean": 1, "square": 2}
        return {name: order for name, order in moments.items() if self.betas[order - 1]}

    def bound_moments(self, state: Any) -> Any:
        return state._replace(mean=bound_adam_mean(state.mean, state.square, self.betas))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, AdamWState]:
        beta1, beta2 = self.betas
        step = state.step + 1
        corrections = self._compute_corrections(step, x.dtype)

        def formula(grad: Tensor, x: Tensor, mean: Tensor, square: Tensor, *corrections: Tensor) -> tuple[Tensor, ...]:
            mean = beta1 * mean + (1 - beta1) * grad
            square = beta2 * square + (1 - beta2) * grad.square()
            denominator = (square / corrections[1]).sqrt() + self.eps
            return self.decayed(stack, x, lr) - lr * (mean / corrections[0]) / denominator, mean, square

        new, mean, square = map_blockwise(formula, grad, x, state.mean, state.square, *corrections)
        return new, AdamWState(mean, square, step)

    async def update_in_place(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> AdamWState | None:
        if type(self).update is not AdamWBase.update:
            return None
        tensors = x, grad, state.mean, state.square
        # Stacked replicas may still share one broadcast copy of a tensor, which cannot be updated in place.
        if not all((t.shape, t.dtype) == (x.shape, x.dtype) and t.is_contiguous() for t in tensors):
            return None
        step = state.step + 1
        corrections = self._compute_corrections(step, x.dtype)
        # One shard's update is a small part of its step, which does not repay numba's 130 MB in every actor.
        is_one_shard = stack.mesh.shards > 1 and worker.index is not None
        if not is_one_shard and type(self).decayed is Rule.decayed and can_compile(x, corrections):
            divisors = [float(correction.max()) for correction in corrections]
            update_compiled(tensors, self.betas, divisors, lr, self.eps, float(self.decayed(stack, x.new_ones(()), lr)))
            return AdamWState(state.mean, state.square, step)
        self._overwrite(stack, tensors, corrections, lr)
        return AdamWState(state.mean, state.square, step)

    def steps_in_place(self, state: Any, dtype: torch.dtype) -> bool:
        return type(self).update is AdamWBase.update and state.mean.dtype == state.square.dtype == dtype

    async def begin_in_place(
        self, stack: Stack, grads: Sequence[Tensor], state: Any, worker: Worker, keeps_state: bool
    ) -> _PendingMoments:
        return _PendingMoments(self, stack, grads)

    def _compute_corrections(self, step: Tensor, dtype: torch.dtype) -> list[Tensor]:
        """Return the bias corrections ``1 - beta^step`` of the first and second moment."""
        return [(1 - beta**step).to(dtype) if step.ndim else 1 - beta**step for beta in self.betas]

    def _overwrite(self, stack: Stack, tensors: Sequence[Tensor], corrections: Sequence[Tensor], lr: float) -> None:
        """Take an AdamW step in place. ``tensors`` are the weights, gradient (read only), first and second moment.

        ``corrections`` are the two moments' bias corrections ``1 - beta^step``, and ``stack`` sets the weight decay.
        """
        beta1, beta2 = self.betas
        x = tensors[0]
        corrections = [correction.expand_as(x) if correction.ndim else correction for correction in corrections]
        for block in iter_blocks(x.shape, None if x.is_cpu else _DEVICE_BLOCK_ELEMENTS):
            param, g, mean, square, first, second = (t[block] if t.ndim else t for t in (*tensors, *corrections))
            change = (1 - beta1) * g
            mean.mul_(beta1).add_(change)
            square.mul_(beta2).add_(torch.mul(g, g, out=change).mul_(1 - beta2))
            torch.div(mean, first, out=change).mul_(lr).div_((square / second).sqrt_().add_(self.eps))
            torch.sub(self.decayed(stack, param, lr), change, out=param)


@optimizers.register("adamw")
class AdamW(AdamWBase):
    """AdamW: Adam with decoupled weight decay (arXiv 1711.05101).

    ``m <- b1 m + (1-b1) g``; ``v <- b2 v + (1-b2) g^2``;
    ``x <- (1 - lr wd) x - lr (m / (1-b1^t)) / (sqrt(v / (1-b2^t)) + eps)``.

    Here x is the parameter, g its gradient and t the step.

    Bytes: None are communicated; the update is elementwise.

    Deviations: b2 defaults to 0.95, as is usual for language models, instead of PyTorch's 0.999.

    Checked against: ``torch.optim.AdamW`` (``tests/training/optimizers/test_elementwise.py``).
    """

    name: str = "adamw"


class _PendingMoments(NamedTuple):
    """The saved inputs of an AdamW step. A later call to ``apply`` updates the moments and the weights in place."""

    rule: AdamWBase
    stack: Stack
    grads: Sequence[Tensor]

    def apply(self, shards: Sequence[Tensor], state: Any, lr: float) -> None:
        rule, stack = self.rule, self.stack
        step = (state.step + 1).expand(len(state.mean), *(1,) * (state.mean.ndim - 1))
        lists = list(shards), list(self.grads), split_like(state.mean, shards), split_like(state.square, shards)
        first = shards[0]
        has_kernel = type(first) in (Tensor, nn.Parameter) and first.device.type in _FUSED_DEVICES
        is_contiguous = all(x.is_contiguous() for x in (*shards, *self.grads, state.mean, state.square))
        if has_kernel and is_contiguous and type(rule).decayed is Rule.decayed:
            steps = step.flatten()[:: len(step) // len(shards)].to(first.device, torch.float32).unbind()
            beta1, beta2 = rule.betas
            settings: dict[str, Any] = {"beta1": beta1, "beta2": beta2, "weight_decay": rule._get_decay(stack)}
            torch._fused_adamw_(*lists, [], steps, lr=lr, eps=rule.eps, amsgrad=False, maximize=False, **settings)
            return
        corrections = [
            split_like(correction, shards) for correction in rule._compute_corrections(step, state.mean.dtype)
        ]
        for *tensors, first_correction, second_correction in zip(*lists, *corrections, strict=True):
            rule._overwrite(stack, tensors, [first_correction, second_correction], lr)

    def finish(self, state: Any) -> AdamWState:
        return AdamWState(state.mean, state.square, state.step + 1)
