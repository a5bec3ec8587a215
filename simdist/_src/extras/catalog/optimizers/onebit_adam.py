"""1-bit Adam (Tang et al., arXiv 2102.02888): Adam that freezes its second moment v and then sends momentum signs.

The optimizer synchronizes the R replicas itself, separately for each shard, so gradients arrive unaveraged. For a local
shard of d elements:

- The first ``warmup_steps`` steps are Adam on the gradient averaged over replicas. Each worker sends ``2 (R-1)/R d b``
  bytes, where b is the element size of ``wire.grads``.
- After that v is frozen, and replica j sends its momentum, compressed by C with the residual e_j: ``m_j = b1 m + (1-b1)
  g_j``; ``c_j = C(m_j + e_j)``; ``e_j = m_j + e_j - c_j``. Each replica averages one slice as its owner. It has its own
  residual E and broadcasts ``C(mean c_j + E)``, which becomes every replica's next m. A worker's slices share one
  scale, and each owner's reply has its own: ``2 (R-1) s`` bytes, with s = ``ceil(ceil(d / R) / 8) + 4``.

The steps match DeepSpeed's ``OnebitAdam`` (edaa722) up to rounding. As in the paper's Algorithm 1, there is no bias
correction, even during the warmup, which takes about 15 to 20 percent of a run in the paper.

Differences from DeepSpeed:

- DeepSpeed's first step only allocates buffers, so its ``freeze_step`` equals ``warmup_steps + 1``.
- Elements with v = 0 at the freeze never had a gradient (e.g. embedding rows of unseen bytes) and would take steps of
  size scale / eps. They stay fixed from then on, are sent as zeros in the fixed-length message and keep no residual.
  DeepSpeed requires the user to mask them (``exp_avg_mask``).
- A single replica sends nothing but still compresses its momentum, as the formulas require. DeepSpeed does not.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.training.optimizers.base import Decay, MeshShape, Rule, Stack, optimizers
from simdist._src.training.optimizers.moments import start_average
from simdist._src.worker.codecs.config import ErrorFeedbackCodec, get_cached_codec
from simdist._src.worker.exchange import over_replicas, two_shot
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.replica_drift import measure_drift
from simdist._src.worker.program.state_layout import StateLayout
from simdist._src.worker.program.step_pattern import StepPattern


class OneBitAdamState(NamedTuple):
    """1-bit Adam state: Adam's moments and the error-feedback residuals.

    Attributes:
        mean: first moment, with the parameter's shape; identical on all replicas.
        square: second moment; identical on all replicas.
        step: number of steps taken (a scalar tensor).
        error: this worker's compression error, with the parameter's shape.
        sum_error: error from compressing the slice of each parameter that this worker averages, ``[..., parameters,
            slice length]``.
    """

    mean: Tensor
    square: Tensor
    step: Tensor
    error: Tensor
    sum_error: Tensor


@optimizers.register("onebit_adam")
class OneBitAdam(Rule):
    """1-bit Adam: an Adam warmup, then a frozen second moment and sign-compressed momentum (arXiv 2102.02888).

    ``x <- (1 - lr wd) x - lr m / (sqrt(v) + eps)``, with Adam's moments m and v. See
    :mod:`simdist._src.extras.catalog.optimizers.onebit_adam` for the momentum exchange. Applies to all parameters. The
    defaults match DeepSpeed and the paper.

    Bytes: After the warmup, ``2 (R-1) (ceil(ceil(d / R) / 8) + 4)`` for a shard of d elements, in place of the gradient
    all-reduce over R replicas.

    Deviations: ``warmup_steps`` is DeepSpeed's ``freeze_step`` minus 1. Elements whose second moment is zero stay
    fixed, and a single replica still compresses. The scale uses the true length d, as in the paper; DeepSpeed pads d to
    a multiple of ``R lcm(R, 8)``.

    Checked against: Recorded outputs of deepspeedai/DeepSpeed edaa722
    (``tests/extras/catalog/optimizers/test_onebit_adam.py``).

    Attributes:
        betas: decay rates (b1, b2) of the moving averages of the gradient and its square.
        eps: term added to the denominator for numerical stability.
        warmup_steps: number of plain Adam steps before the second moment v is frozen.
        codec: compressor for the momentum; the paper uses one bit per element with scale equal to the root mean square.
        bias_correction: divide m by ``1-b1^t`` and v by ``1-b2^min(t, warmup_steps)``, so that the warmup matches
            AdamW. The paper and DeepSpeed omit this. Their first steps are then up to 7 lr in size, and all steps after
            a warmup of T steps are ``1 / sqrt(1-b2^T)`` times larger (5 times for T = 40), so use a lower lr.
    """

    name: str = "onebit_adam"
    warmup_steps: PositiveInt
    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: PositiveFloat = 1e-8
    codec: ErrorFeedbackCodec = "sign(norm=l2)"
    bias_correction: bool = False

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        return mesh.replicas > 1

    @property
    def step_pattern(self) -> StepPattern:
        return StepPattern(startup=self.warmup_steps)

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> OneBitAdamState:
        flat = x.flatten(-len(stack.shape))
        size = -(-flat.shape[-1] // stack.mesh.replicas)
        mean, square, error = torch.zeros_like(x), start_average(x, self.betas[1]), torch.zeros_like(x)
        step = torch.zeros((), dtype=torch.float64)
        return OneBitAdamState(mean, square, step, error, flat.new_zeros(*flat.shape[:-1], size))

    def describe_state(self) -> dict[str, StateLayout]:
        return {"error": "mean_rows", "sum_error": "slices"}

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, OneBitAdamState]:
        if int(state.step) < self.warmup_steps:
            grad = await worker.mesh.replicas.mean(grad, part="gradient", wire="grads")
            beta1, beta2 = self.betas
            state = state._replace(
                mean=beta1 * state.mean + (1 - beta1) * grad,
                square=beta2 * state.square + (1 - beta2) * grad.square(),
                step=state.step + 1,
            )
        else:
            state = await self._exchange_momentum(stack, grad, state, worker)
        x = self._apply_update(stack, x, state, lr)
        if worker.measures:
            await self._observe(stack, state, worker)
        return x, state

    def _apply_update(self, stack: Stack, x: Tensor, state: OneBitAdamState, lr: float) -> Tensor:
        mean, square = state.mean, state.square
        if self.bias_correction:
            beta1, beta2 = self.betas
            mean = mean / (1 - beta1**state.step)
            square = square / (1 - beta2 ** state.step.clamp(max=self.warmup_steps))
        return self.decayed(stack, x, lr) - lr * mean / (square.sqrt() + self.eps)

    async def _exchange_momentum(
        self, stack: Stack, grad: Tensor, state: OneBitAdamState, worker: Worker
    ) -> OneBitAdamState:
        """Exchange the compressed momentum and return the state with the new momentum and residuals."""
        beta1, step = self.betas[0], state.step + 1
        # Use != so that a diverged (NaN) v counts as live.
        live = state.square != 0
        message = torch.where(live, beta1 * state.mean + (1 - beta1) * grad + state.error, 0)
        dims, codec = len(stack.shape), get_cached_codec(self.codec)
        flat, real = message.flatten(-dims), live.flatten(-dims)
        programs = []
        for i, name in enumerate(stack.names):
            channel = over_replicas(worker, name, "momentum", int(step), real[..., i, :])
            programs.append(two_shot(codec, flat[..., i, :], state.sum_error[..., i, :], channel))
        results = await together(*programs)
        mean, own, sum_error = (torch.stack(parts, -2) for parts in zip(*results, strict=True))
        mean, own = (torch.where(live, part.unflatten(-1, message.shape[-dims:]), 0) for part in (mean, own))
        return OneBitAdamState(mean, state.square, step, message - own, sum_error)

    async def _observe(self, stack: Stack, state: OneBitAdamState, worker: Worker) -> None:
        """Record the norm of the error-feedback residuals and how far they differ between replicas."""
        stats = await measure_drift(worker, state.error, dims=len(stack.shape))
        for i, name in enumerate(stack.names):
            worker.observe(matrix=name, state_norm=stats.norm[..., i], state_drift=stats.drift[..., i])
