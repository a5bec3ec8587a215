"""Normalization of each output's row in an orthogonalized momentum, shared by NorMuon and Dion3 (arXiv 2510.05491)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from simdist._src.training.optimizers.moments import start_average
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.training.optimizers.stack import Stack
from simdist._src.worker.program import Worker

#: Added to norms to avoid division by zero.
EPS = 1e-8


def init_row_squares(stack: Stack, x: Tensor, beta2: float) -> Tensor:
    """Return zeros with one element per output: ``[..., rows, 1]``, or ``[..., 1, cols]`` if the rows are inputs."""
    return start_average(x[..., :1, :] if stack.inputs_first else x[..., :1], beta2)


def read_inputs_first(state: Mapping[str, Any], shape: Sequence[int]) -> bool | None:
    """Return the orientation that the saved ``state`` of a parameter of ``shape`` shows, or None if it shows none."""
    squares = next((x for key, x in state.items() if str(key).partition("@")[0] == "row_squares"), None)
    if not isinstance(squares, Tensor) or squares.ndim < 2 or tuple(shape[-2:]) == (1, 1):
        return None
    return squares.shape[-2:] == (1, shape[-1])


async def average_squares(stack: Stack, o: Tensor, worker: Worker) -> Tensor:
    """Return each output's mean square in ``o``. If the rows are inputs, the shards all-reduce one sum per column."""
    if not stack.inputs_first:
        return o.square().mean(dim=-1, keepdim=True)
    sums = o.square().sum(dim=-2, keepdim=True, dtype=torch.promote_types(o.dtype, torch.float32))
    sums = await StackAxis.over_shards(stack, worker).sum(sums, "squares", "statistics")
    return (sums / stack.shape[0]).to(o.dtype)


def normalize_rows(o: Tensor, squares: Tensor, row_squares: Tensor, beta2: float) -> tuple[Tensor, Tensor]:
    """Divide each output's row by its running root mean square.

    Args:
        o: orthogonalized momentum, ``[..., rows, cols]``.
        squares: its :func:`average_squares`.
        row_squares: their moving average, with decay rate ``beta2``.

    Returns:
        The normalized rows and the updated second moment.
    """
    new = beta2 * row_squares + (1 - beta2) * squares
    return o / (new.sqrt() + EPS).to(o.dtype), new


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
