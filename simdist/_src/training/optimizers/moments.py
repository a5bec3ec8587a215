"""Averaging of an optimizer's moment estimates over replicas that train independently."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.training.optimizers.padding import non_padding_mask
from simdist._src.training.optimizers.stack import Stack
from simdist._src.worker.linalg.upcast import upcast_to_float32
from simdist._src.worker.program import Worker

#: 1 for a momentum, which is linear in the gradients; 2 for a non-negative measure of their size.
MomentOrder: TypeAlias = Literal[1, 2]

#: Maps (a moment ``[entries, rows, ...]``, its order, whether it has only this worker's rows) to its new value.
MomentTransform: TypeAlias = Callable[[Tensor, MomentOrder, bool], Awaitable[Tensor]]

_FIRST = ("momentum", "mean", "exp_avg", "momentum_buffer", "grad_avg", "exp_avg_slow")
_SECOND = (
    *("square", "row_squares", "exp_avg_sq", "max_exp_avg_sq", "exp_avg_var", "exp_inf", "square_avg", "acc_delta"),
    *("sum", "row_var", "col_var", "variance", "exp_avg_sq_row", "exp_avg_sq_col"),
)
#: The names that moments have in the states of the built-in optimizers, ``torch.optim`` and its imitators.
USUAL_MOMENTS: Mapping[str, MomentOrder] = MappingProxyType({**dict.fromkeys(_FIRST, 1), **dict.fromkeys(_SECOND, 2)})


class AdamSettings(NamedTuple):
    """The decay rates of Adam's first and second moments, and the term that keeps its denominator positive."""

    betas: tuple[float, float]
    eps: float


def start_average(x: Tensor, decay: float) -> Tensor:
    """Return zeros like ``x`` for a moving average, in float32 if rounding to ``x.dtype`` would undo its ``decay``.

    In bfloat16, ``0.999 * v`` is ``v``, so an average of squares could only grow.

    >>> [start_average(torch.ones(1, dtype=torch.bfloat16), decay).dtype for decay in (0.99, 0.999)]
    [torch.bfloat16, torch.float32]
    """
    zeros = torch.zeros_like(x)
    return upcast_to_float32(zeros) if 1 - decay < torch.finfo(x.dtype).eps else zeros


async def average_moment(x: Tensor, name: str, order: MomentOrder, worker: Worker) -> Tensor:
    """Return the mean over replicas of the moment ``x``, logged under ``name``.

    A first moment is sent as the payload kind that ``worker`` is labeled with. A second moment is sent as
    ``statistics``, because the squares of gradients underflow in formats that suit the gradients themselves.
    """
    replicas = worker.mesh.replicas
    mean: Tensor = await replicas.mean(x, part=name, wire="statistics" if order == 2 else None)
    # The exact mean is at least this replica's share of it, but a lossy codec can return zero or less.
    return torch.maximum(mean, x / replicas.size) if order == 2 else mean


async def exchange_entries(
    stack: Stack, x: Tensor, worker: Worker, exchange: Callable[[Tensor], Awaitable[Tensor]]
) -> Tensor:
    """Apply a collective to ``x``, shaped ``[..., entries, rows, ...]``, without the stack's dummy entries.

    The padding of the result is zero, even if a lossy codec has filled it.
    """
    dim = -len(stack.shape) - 1
    sent, dummies = x.split([len(stack.names), stack.count - len(stack.names)], dim)
    result = (await exchange(sent)).to(x.dtype)
    if stack.rows * stack.mesh.shards == stack.shape[0] and not stack.padding:
        return result
    result = torch.cat([result, dummies.new_zeros((*result.shape[:dim], *dummies.shape[dim:]))], dim)
    # A statistic of each column has a single row.
    mask = non_padding_mask(stack, result, worker).narrow(dim + 1, 0, result.shape[dim + 1])
    return torch.where(mask, result, 0)


async def average_stacked_moment(stack: Stack, x: Tensor, name: str, order: MomentOrder, worker: Worker) -> Tensor:
    """Apply :func:`average_moment` to the moment of a stack of parameters, with :func:`exchange_entries`."""
    return await exchange_entries(stack, x, worker, lambda sent: average_moment(sent, name, order, worker))


def bound_adam_mean(mean: Tensor, square: Tensor, betas: tuple[float, float]) -> Tensor:
    """Clamp Adam's first moment to the range that its second moment allows.

    By the Cauchy-Schwarz inequality, every sequence of gradients gives ``m^2 <= v (1-b1)^2 / ((1-b2) (1 - b1^2/b2))``,
    and so does the mean of several such states. There is no bound if ``b1^2 >= b2``.
    """
    beta1, beta2 = betas
    if beta1**2 >= beta2:
        return mean
    limit = square.sqrt() * ((1 - beta1) / math.sqrt((1 - beta2) * (1 - beta1**2 / beta2)))
    return torch.minimum(torch.maximum(mean, -limit), limit)
