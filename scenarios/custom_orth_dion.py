"""Orth-Dion (arXiv 2605.16341) on sharded workers, as your own optimizer. Read this version first, and copy it.

    python scenarios/custom_orth_dion.py --set optimizer.rank=4

Its parameters equal those of the built-in `orth_dion` up to rounding, and so do its bytes and its simulated time. That
class also drops dependent columns, and has more options.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

import simdist
from simdist.network import Star
from simdist.optimizers import AdamW, Rule, Stack, invert_triangular, orthonormalize_product
from simdist.program import MeshShape, Worker
from simdist.program.random import normal
from simdist.program.state_layout import StateLayout
from simdist.settings import Fraction, PositiveInt
from simdist.workloads import ByteGPT


class State(NamedTuple):
    residual: Tensor  # R, [c, rows, n]: what the low-rank updates have left out so far
    basis: Tensor  # V, [c, rows, r]: the warm start of the power iteration


def invert_factor(gram: Tensor) -> Tensor:
    """Return R^-1, [c, r, r], for the Gram matrix ``A^T A = R^T R``. ``A R^-1`` has orthonormal columns."""
    # The shift keeps the Gram matrices of dependent columns positive definite.
    r, info = gram.shape[-1], torch.finfo(gram.dtype)
    shift = r * info.eps * gram.diagonal(dim1=-2, dim2=-1) + info.tiny
    return invert_triangular(torch.linalg.cholesky(gram + shift.diag_embed(), upper=True))


def cholesky_qr(a: Tensor) -> Tensor:
    for _ in range(2):  # the second pass repairs rounding errors
        a = a @ invert_factor(a.mT @ a)
    return a


class SimpleOrthDion(Rule):
    """One power iteration gives ``M = G + R ~ W U^T`` at rank r. The update is ``V U^T``, with ``V = orth(W)``.

    Each of F shards holds ``rows = ceil(m / F)`` rows of c matrices m x n. Shapes omit the engine's leading dimensions.
    """

    name: str = "simple_orth_dion"
    rank: PositiveInt = 8  # reduced to the shorter side of a smaller matrix
    beta: Fraction = 1.0  # the share of the residual that is kept

    by_matrix = True
    supports_stacking = True

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else AdamW(lr=self.lr)  # for embeddings, head and norms

    def syncs_replicas(self, shape: tuple[int, ...], mesh: MeshShape) -> bool:
        # Replicas average the two factors instead of the gradient, if those are smaller.
        return mesh.replicas > 1 and sum(shape) * self.rank < shape[0] * shape[1]

    def describe_state(self) -> dict[str, StateLayout]:
        return {"residual": "mean_rows", "basis": "rows"}  # on another mesh, resume from the replicas' mean residual

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> State:
        # Every worker draws the same V, [c, m, r], pads it to [c, F rows, r], and keeps its own rows.
        size = (stack.shape[0], min(self.rank, *stack.shape))
        v = stack.per_matrix(x, worker, lambda name: torch.linalg.qr(normal(size, worker.seed, f"V/{name}")).Q)
        v = torch.nn.functional.pad(v, (0, 0, 0, stack.mesh.shards * stack.rows - size[0]))
        return State(torch.zeros_like(x), worker.mesh.shards.share(v, dim=-2))

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, State]:
        averages_factors = self.syncs_replicas(stack.shape, stack.mesh)  # otherwise `grad` is the replicas' mean
        m = grad + state.residual  # M, [c, rows, n]

        # P = M^T V is a sum over all shards' rows. A reduce-scatter gives each matrix's P to one shard, which averages
        # it over the replicas and orthonormalizes it. An all-gather returns U = orth(P), [c, n, r].
        u = await orthonormalize_product(stack, m, state.basis, worker, cholesky_qr, average=averages_factors)

        w = m @ u  # W, [c, rows, r]
        if averages_factors:
            w = await worker.mesh.replicas.mean(w, part="W")  # all-reduce of [c, rows, r]

        # V = orth(W) by Cholesky QR too, but with the rows left on their shards.
        v = w
        for _ in range(2):
            gram = await worker.mesh.shards.sum(v.mT @ v, part="gram", wire="statistics")  # all-reduce of [c, r, r]
            v = v @ invert_factor(gram)  # [c, rows, r]

        return self.decayed(stack, x, lr) - lr * v @ u.mT, State(self.beta * (m - w @ u.mT), v)


def scenario() -> simdist.Scenario:
    return simdist.Scenario(
        name="custom-orth-dion",
        steps=60,
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),
        mesh=simdist.MeshSettings(replicas=2, shards=2),
        optimizer=SimpleOrthDion(lr=0.03, weight_decay=0.01),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=simdist.ComputeSettings(device="rtx4090"),
    )


if __name__ == "__main__":
    simdist.main()
