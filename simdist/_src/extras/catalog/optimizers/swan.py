"""SWAN (Ma et al., arXiv 2412.13148): SGD on gradients that are normalized by rows and then whitened.

Normalization is local to a shard. Whitening needs full matrices, so it has Muon's communication
(:mod:`simdist._src.training.optimizers.matrix_gather`).

The authors' code was not available. The two operators and the Newton-Schulz iteration are as the authors restate them
in arXiv 2502.07752, appendices B.7 and B.8. The paper's faster iteration with diagonal substitution is not implemented.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from simdist._src.base.settings import IterationCount, PositiveFloat
from simdist._src.training.optimizers.base import NoState, Stack, optimizers
from simdist._src.training.optimizers.matrix_gather import Form, FullMatrixMixin, assemble_matrices, scatter_results
from simdist._src.training.optimizers.spectral import Scale, SpectralOptimizer, update_scale
from simdist._src.worker.linalg.newton_schulz import frobenius_norm
from simdist._src.worker.linalg.zero_padding import skip_placeholder
from simdist._src.worker.program import Worker


@optimizers.register("swan")
class SWAN(FullMatrixMixin, SpectralOptimizer):
    """SWAN: stateless steps along the normalized, whitened gradient; AdamW elsewhere (arXiv 2412.13148).

    Each row of a hidden matrix's gradient is standardized, which gives G. The direction D is ``(G G^T)^(-1/2) G``,
    rescaled to the norm of G, and ``X <- (1 - lr wd) X - lr scale D``. The elements of D have a root mean square of 1,
    so learning rates are closer to those of ``signum`` than of ``muon``.

    Bytes: As ``muon``.

    Deviations: Normalizing the row of each output feature, also in tall matrices, is our choice, as are 10 standard
    Newton-Schulz steps; the public code takes 6. The paper's diagonal approximation is not implemented.

    Checked against: Recorded outputs of the third-party ethansmith2000/SWANOptimizer 1184360
    (``tests/training/optimizers/test_references.py``).

    Attributes:
        center: subtract each row's mean before dividing by its root mean square. Rows of one element are not centered.
        eps: term added to a row's root mean square.
        ns_steps: number of Newton-Schulz iterations. Each multiplies small singular values by 1.5.
        form: which workers run a matrix's whitening: one ``owner``, or all after a ``gather`` (see
            :mod:`simdist._src.training.optimizers.matrix_gather`). ``auto`` is ``owner`` with shards, and otherwise
            ``gather``.
    """

    name: str = "swan"
    scale: Scale = "none"
    center: bool = True
    eps: PositiveFloat = 1e-8
    ns_steps: IterationCount = 10
    form: Form = "auto"

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> NoState:
        return NoState()

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, NoState]:
        m, n = stack.shape
        # Outputs that are columns cross the shards, so they are standardized in the whole matrix.
        sent = grad if stack.inputs_first else self._standardize_rows(grad)
        whole = await assemble_matrices(self.form, sent, worker, rows=m, part="gradient", stack=stack)
        if stack.inputs_first:
            whole = skip_placeholder(lambda g: self._standardize_rows(g.mT).mT, whole)
        whitened = skip_placeholder(lambda g: whiten(g, self.ns_steps), whole)
        direction = await scatter_results(self.form, whitened, worker, rows=stack.rows, stack=stack)
        return self.decayed(stack, x, lr) - lr * update_scale(self.scale, *stack.fans, min(m, n)) * direction, NoState()

    def _standardize_rows(self, grad: Tensor) -> Tensor:
        n = grad.shape[-1]
        if self.center and n > 1:
            grad = grad - grad.mean(-1, keepdim=True)
        row_rms = frobenius_norm(grad.unsqueeze(-2)).squeeze(-2) / math.sqrt(n)
        return grad / (row_rms + self.eps)


def whiten(g: Tensor, steps: int) -> Tensor:
    """Approximate ``(G G^T)^(-1/2) G`` for each matrix ``[..., m, n]``, rescaled to its norm. Zero matrices stay zero.

    The paper iterates ``Y <- Y (3I - Z Y) / 2`` and ``Z <- (3I - Z Y) Z / 2`` from ``Y = G G^T`` and ``Z = I``. The
    product ``X = Z G`` then follows ``X <- (3I - X X^T) X / 2``, which is iterated here because it stays bounded when G
    is rank-deficient, and can use the smaller Gram matrix.
    """
    tall, norm = g.shape[-2] > g.shape[-1], frobenius_norm(g)
    x = (g.mT if tall else g) / torch.where(norm > 0, norm, 1.0)
    for _ in range(steps):
        x = 1.5 * x - 0.5 * (x @ x.mT) @ x
    x = x * (norm / torch.where(norm > 0, frobenius_norm(x), 1.0))
    return x.mT if tall else x
