"""Row normalization of an orthogonalized momentum, shared by NorMuon and Dion3 (arXiv 2510.05491)."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from simdist.optimizers.real_matrices import StackAxis

#: Added to norms to avoid division by zero.
EPS = 1e-8


def normalize_rows(o: Tensor, row_squares: Tensor, beta2: float) -> tuple[Tensor, Tensor]:
    """Divide each row by its running root mean square.

    Args:
        o: orthogonalized momentum, ``[..., rows, cols]``.
        row_squares: per-row moving average of the mean square, ``[..., rows, 1]``, with decay rate ``beta2``.

    Returns:
        The normalized rows and the updated second moment.
    """
    new = beta2 * row_squares + (1 - beta2) * o.square().mean(dim=-1, keepdim=True)
    return o / (new.sqrt() + EPS), new


async def frobenius_norms(
    parts: list[Tensor], exact: bool, shards: StackAxis, expected: Sequence[int]
) -> tuple[Tensor, ...]:
    """Return the Frobenius norm ``[..., 1, 1]`` of each tensor in ``parts``.

    Args:
        exact: compute the norms of the full matrices, with a single all-reduce over shards. Otherwise use only this
            worker's rows.
        expected: approximate magnitude of each squared norm. Squares are divided by a nearby power of two before they
            are sent, which is exact and keeps them within float16's range.
    """
    squares = torch.cat([part.square().sum(dim=(-2, -1), keepdim=True) for part in parts], dim=-1)
    if exact:
        # Reduce in float32, or in the run's dtype if that is wider.
        squares = squares.to(torch.promote_types(squares.dtype, torch.float32))
        units = squares.new_tensor([2.0 ** size.bit_length() for size in expected])
        squares = units * await shards.sum(squares / units, "norms", "statistics")
    norms: tuple[Tensor, ...] = squares.sqrt().to(parts[0].dtype).split(1, dim=-1)
    return norms
