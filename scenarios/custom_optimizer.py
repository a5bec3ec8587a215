"""A custom optimizer: momentum normalized per matrix.

    python scenarios/custom_optimizer.py                    # one coroutine per worker, in this process
    python scenarios/custom_optimizer.py --engine ray       # Ray actors, bitwise identical
    python scenarios/custom_optimizer.py --engine stacked   # all workers as one batch of tensors
    python scenarios/custom_optimizer.py --set optimizer.lr=0.01 --set optimizer.mu=0.9

The saved scenario.yaml refers to this file by path, so `simdist run runs/custom-optimizer` repeats the run.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import AdamW, Rule, Stack
from simdist.program import Worker
from simdist.workloads import ByteGPT


class State(NamedTuple):
    """Optimizer state: a tuple of tensors."""

    momentum: Tensor


class NormalizedMomentum(Rule):
    """Momentum divided by its root mean square over the whole matrix (normalized SGD, Cutkosky & Mehta 2020).

    ``M <- mu M + (1 - mu) G``; ``X <- (1 - lr wd) X - lr sqrt(m n) M / ||M||_F``. Hidden matrices only; embeddings,
    head and norms go to AdamW.
    """

    # The fields are the hyperparameters: `--set optimizer.mu=0.9`. `lr` and `weight_decay` are inherited.
    name: str = "normalized_momentum"
    mu: float = 0.95

    supports_stacking = True  # leading dimensions may index workers

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else AdamW(lr=self.lr)

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> State:
        return State(torch.zeros_like(x))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        # x and grad are [..., count, rows, n]: this worker's rows of a stack of matrices of equal shape. Leading
        # dimensions depend on the engine, so index from the end. The gradient is already averaged.
        momentum = self.mu * state.momentum + (1 - self.mu) * grad

        # The norm needs the rows of all shards. To communicate, await a collective on a mesh axis.
        # The payload (4 bytes per matrix) is encoded by `wire.statistics`, takes simulated time, and appears in
        # ledger.parquet as an all_reduce on `shards` with purpose `optimizer` and tensor `<matrices>:norm`.
        mine = momentum.square().sum(dim=(-2, -1))
        squares = await worker.mesh.shards.sum(mine, part="norm", wire="statistics")

        m, n = stack.shape
        scale = (m * n / squares.clamp(min=1e-20)).sqrt()[..., None, None]
        return self.decayed(stack, x, lr) - lr * scale * momentum, State(momentum)


def scenario() -> Scenario:
    return Scenario(
        name="custom-optimizer",
        steps=60,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        # HSDP: two replicas of two shards
        mesh=MeshSettings(replicas=2, shards=2),
        optimizer=NormalizedMomentum(lr=4e-3, weight_decay=0.1),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=ComputeSettings(device="rtx4090"),
    )


if __name__ == "__main__":
    simdist.main()
