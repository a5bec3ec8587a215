"""Low-rank compressor for EF21-Muon: each replica factorizes its own difference and all-gathers the factors.

Let D (``rows`` x n) be this worker's rows of the momentum minus its estimate, and Q (n x r) the previous right factor.
Then ``P = orth(D Q)``, ``Q' = D^T P`` and the compressed difference is ``P Q'^T``. It is a projection of D and
therefore a contraction. Q', with rescaled columns, becomes the next Q. Factors of different workers cannot be summed,
so they are all-gathered over R replicas: ``(R-1) (rows + n) r`` elements sent per worker and matrix.
"""

from __future__ import annotations

import torch
from torch import Tensor

from simdist._src.training.optimizers.base import Stack
from simdist._src.worker.codecs import Codec
from simdist._src.worker.exchange import average, gathered, over_replicas
from simdist._src.worker.linalg.orthonormalize import orthonormalize
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.random import normal


def sample_basis(stack: Stack, rank: int, x: Tensor, worker: Worker, step: int | None = None) -> Tensor:
    """Return Gaussian right factors ``[..., matrices, cols, rank]``, equal on all workers, zero for dummy matrices."""
    shape = (stack.shape[1], rank)
    return stack.per_matrix(x, worker, lambda name: normal(shape, worker.seed, f"ef21_muon/Q/{name}", step=step))


async def all_gather_low_rank(
    stack: Stack, difference: Tensor, basis: Tensor, codec: Codec, step: int, worker: Worker
) -> tuple[Tensor, Tensor, Tensor]:
    """Compress each difference to low rank and all-gather the factors over replicas.

    Args:
        stack: the batch of same-shape parameters being updated.
        difference: this worker's rows of the momentum minus its estimate.
        basis: right factor that starts the power iteration; its leading dimensions match those of ``difference`` or
            have size 1.
        codec: encodes the factors. The compressed difference is the product of the decoded factors.
        step: step number, which seeds the codec's noise.
        worker: worker that issues the collectives.

    Returns:
        The mean compressed difference over replicas, this worker's own (both ``[..., matrices, rows, cols]``), and the
        next ``basis``.
    """
    left = orthonormalize(difference @ basis)
    right = difference.mT @ left
    programs = []
    for i, name in enumerate(stack.names):
        for part, factor in (("P", left), ("Q", right)):
            channel = over_replicas(worker, name, part, step)
            programs.append(gathered(codec, factor[..., i, :, :].flatten(-2), channel))
    results = await together(*programs)
    means, owns = [], []
    for (lefts, own_left), (rights, own_right) in zip(results[::2], results[1::2], strict=True):
        means.append(average(_product(lefts, rights, basis.shape[-1])))
        owns.append(_product(own_left, own_right, basis.shape[-1]))
    # Rescaling columns preserves the span and keeps D Q from overflowing float32. A zero column would stay zero
    # forever, so it keeps its previous direction.
    size = right.abs().amax(-2, keepdim=True)
    basis = torch.where(size != 0, right / torch.where(size != 0, size, 1), basis)
    return stack_matrices(stack, means), stack_matrices(stack, owns), basis


def _product(left: Tensor, right: Tensor, rank: int) -> Tensor:
    """Multiply flattened left and right factors into the flattened matrix ``left @ right.T``."""
    product: Tensor = left.unflatten(-1, (-1, rank)) @ right.unflatten(-1, (-1, rank)).mT
    return product.flatten(-2)


def stack_matrices(stack: Stack, messages: list[Tensor]) -> Tensor:
    """Stack flattened matrices into ``[..., matrices, rows, cols]``, padded with zero matrices to ``stack.count``."""
    real = torch.stack(messages, -2)
    dummies = real.new_zeros(*real.shape[:-2], stack.count - len(messages), real.shape[-1])
    whole: Tensor = torch.cat([real, dummies], -2).unflatten(-1, (stack.rows, stack.shape[1]))
    return whole
