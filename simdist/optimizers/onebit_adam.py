"""1-bit Adam (Tang et al., arXiv 2102.02888; card 12): Adam whose momentum travels as signs once v is frozen.

Replicas are brought together by the rule itself (no gradient is averaged before it), shard by shard on their rows:

- ``warmup_steps`` steps of Adam with the gradient averaged over replicas, ``2 ring(R) d b`` bytes sent per worker for
  a parameter of d numbers here, b the bytes of ``wire.grads``;
- then v is what it was, and replica j sends its momentum and takes what arrives for its momentum:
  ``m_j = b1 m + (1-b1) g_j``; ``c_j = C(m_j + e_j)``; ``e_j = m_j + e_j - c_j``; the owner of a slice encodes
  ``C(mean c_j + E)`` with an error memory E of its own, which is the next m of everybody. A worker's signs have one
  scale for all slices, the owners' one each: ``2 (R-1) s`` bytes, s = ``ceil(ceil(d / R) / 8) + 4``.

Steps are those of DeepSpeed's ``OnebitAdam`` (edaa722) to rounding, without bias corrections, in the warm-up neither,
as in the paper's algorithm 1. Two things are ours. DeepSpeed's first step only sets up its buffers and moves nothing,
so that its ``freeze_step`` is ``warmup_steps + 1``. And where v is zero when it freezes (numbers that never had a
gradient, such as rows of an embedding for bytes that did not occur), a step would be a sign's whole scale over eps:
these numbers stand still from there on, and nothing is sent or remembered for them but the zeros of a message of fixed
length; DeepSpeed leaves it to the user to say which (``exp_avg_mask``).

With one replica nothing travels, but its momentum is still encoded, as the formulas say; DeepSpeed does not encode it.
The paper's warm-up takes about 15 to 20 percent of a run.
"""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist.codecs.config import RememberedCodec, known_codec
from simdist.exchange import over_replicas, two_shot
from simdist.linalg.costs import Cost
from simdist.optimizers.base import Decay, MeshShape, Rule, Stack, optimizers
from simdist.optimizers.cost_accounting import book
from simdist.program import Worker, together
from simdist.program.replica_drift import audit
from simdist.settings import PositiveFloat, PositiveInt


class OneBitAdamState(NamedTuple):
    """What Adam remembers, and what codecs left out.

    Attributes:
        mean: m, the same on all replicas; like the parameter.
        square: v, the same on all replicas.
        step: steps that were taken (a scalar tensor).
        error: e_j of this worker, like the parameter.
        sum_error: E of this worker's slice of every parameter, ``[..., count, slice]``.
    """

    mean: Tensor
    square: Tensor
    step: Tensor
    error: Tensor
    sum_error: Tensor


@optimizers.register("onebit_adam")
class OneBitAdam(Rule):
    """1-bit Adam: Adam for a warm-up, then v is frozen and momentum travels as signs, both ways (arXiv 2102.02888).

    ``x <- (1 - lr wd) x - lr m / (sqrt(v) + eps)``; for m, and how it compares with DeepSpeed, see
    :mod:`simdist.optimizers.onebit_adam`. Takes parameters of every role. Defaults are DeepSpeed's and the paper's.

    Attributes:
        betas: decay of the running means of gradients and of their squares, b1 and b2.
        eps: is added to the root of the latter.
        warmup_steps: steps of plain Adam before v is frozen.
        codec: C; the paper's is a bit a number and the scale ``||x||_2 / sqrt(d)``.
        bias_correction: divide m by ``1-b1^t`` and v by ``1-b2^min(t, warmup_steps)``, as AdamW does; a warm-up as long
            as the run is AdamW then. The paper and DeepSpeed do not: their first steps are up to 7 lr long, and after a
            warm-up of T steps all are ``1 / sqrt(1-b2^T)`` times longer (5 times for T = 40): take a lower lr.
    """

    name: str = "onebit_adam"
    warmup_steps: PositiveInt
    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: PositiveFloat = 1e-8
    codec: RememberedCodec = "sign(norm=l2)"
    bias_correction: bool = False

    # as AdamW
    operations: ClassVar[float] = 14.0

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        return mesh.replicas > 1

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> OneBitAdamState:
        flat = x.flatten(-len(stack.shape))
        size = -(-flat.shape[-1] // stack.mesh.replicas)
        mean, square, error = (torch.zeros_like(x) for _ in range(3))
        step = torch.zeros((), dtype=torch.float64)
        return OneBitAdamState(mean, square, step, error, flat.new_zeros(*flat.shape[:-1], size))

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
            state = await self._compressed(stack, grad, state, worker)
        x = self._moved(stack, x, state, lr)
        if worker.measures:
            await self._observe(stack, state, worker)
        return x, state

    def _moved(self, stack: Stack, x: Tensor, state: OneBitAdamState, lr: float) -> Tensor:
        mean, square = state.mean, state.square
        if self.bias_correction:
            beta1, beta2 = self.betas
            mean = mean / (1 - beta1**state.step)
            square = square / (1 - beta2 ** state.step.clamp(max=self.warmup_steps))
        return self.decayed(stack, x, lr) - lr * mean / (square.sqrt() + self.eps)

    async def _compressed(self, stack: Stack, grad: Tensor, state: OneBitAdamState, worker: Worker) -> OneBitAdamState:
        """Return the next state: the momentum that everybody gets, and what was left out of it."""
        # sums with both error memories, and what was left out: the message is written and read, and so is what arrives
        moved = 4.0 * stack.local_numel
        cost = Cost(4.0 * stack.local_numel, moved, "elementwise")
        await book(worker, "compress", grad.dtype, cost, compressed=stack.local_numel)
        beta1, step = self.betas[0], state.step + 1
        # a diverged v is not zero
        live = state.square != 0
        message = torch.where(live, beta1 * state.mean + (1 - beta1) * grad + state.error, 0)
        dims, codec = len(stack.shape), known_codec(self.codec)
        flat, real = message.flatten(-dims), live.flatten(-dims)
        programs = []
        for i, name in enumerate(stack.names):
            route = over_replicas(worker, name, "momentum", int(step), real[..., i, :])
            programs.append(two_shot(codec, flat[..., i, :], state.sum_error[..., i, :], route))
        results = await together(*programs)
        mean, own, sum_error = (torch.stack(parts, -2) for parts in zip(*results, strict=True))
        mean, own = (torch.where(live, part.unflatten(-1, message.shape[-dims:]), 0) for part in (mean, own))
        return OneBitAdamState(mean, state.square, step, message - own, sum_error)

    async def _observe(self, stack: Stack, state: OneBitAdamState, worker: Worker) -> None:
        """Note ``state_norm`` and ``state_drift`` (:func:`simdist.program.replica_drift.audit`) of the errors e_j."""
        found = await audit(worker, state.error, dims=len(stack.shape))
        for i, name in enumerate(stack.names):
            worker.observe(matrix=name, state_norm=found.norm[..., i], state_drift=found.drift[..., i])
