"""Compiled loops for AdamW's in-place update of large float32 stacks, with the bits of the formula in torch.

PyTorch's fused AdamW orders its operations differently, and the formula's 14 separate operations take over four times
as long as it does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

#: Elements from which a stack repays the second that loading numba takes.
MIN_COMPILED_ELEMENTS = 2**22
#: Elements per block. The square roots and first moments of a block stay in the CPU cache between the two loops.
_BLOCK = 2**16


def can_compile(x: Tensor, corrections: Sequence[Tensor]) -> bool:
    """Return whether :func:`update_compiled` suits the stack ``x`` with these bias corrections of its entries."""
    # The loops use one thread, so torch is as fast with three.
    large = x.numel() >= MIN_COMPILED_ELEMENTS and torch.get_num_threads() <= 2
    return (
        large and x.dtype == torch.float32 and all(correction.min() == correction.max() for correction in corrections)
    )


def update_compiled(
    tensors: Sequence[Tensor], betas: Sequence[float], corrections: Sequence[float], lr: float, eps: float, keep: float
) -> None:
    """Update contiguous ``tensors``, the parameters, gradient and two moments, in place.

    Args:
        corrections: The divisors ``1 - beta**step`` of the moments.
        keep: The factor of weight decay.
    """
    update_moments, update_params = _compile(_update_moments), _compile(_update_params)
    rates = np.array([betas[0], 1 - betas[0], betas[1], 1 - betas[1], corrections[1]], np.float32)
    sizes = np.array([corrections[0], lr, eps, keep], np.float32)
    arrays, roots = [x.view(-1).numpy() for x in tensors], tensors[0].new_ones(_BLOCK)
    scratch = roots.numpy()
    for start in range(0, len(arrays[0]), _BLOCK):
        param, grad, mean, square = (x[start : start + _BLOCK] for x in arrays)
        update_moments(grad, mean, square, scratch, rates)
        roots.sqrt_()  # MKL's square root, which torch uses, rounds differently from the CPU's instruction.
        update_params(param, mean, scratch, sizes)


@cache
def _compile(loop: Callable[..., None]) -> Any:
    import numba

    compiled = numba.njit(error_model="numpy", nogil=True)(loop)
    with suppress(RuntimeError):  # There is no writable cache folder.
        compiled.enable_caching()
    return compiled


def _update_moments(grad: Any, mean: Any, square: Any, corrected: Any, rates: Any) -> None:
    beta1, rest1, beta2, rest2, correction = rates
    for i in range(len(grad)):
        mean[i] = beta1 * mean[i] + rest1 * grad[i]
        square[i] = beta2 * square[i] + rest2 * (grad[i] * grad[i])
        corrected[i] = square[i] / correction


def _update_params(param: Any, mean: Any, roots: Any, sizes: Any) -> None:
    correction, lr, eps, keep = sizes
    for i in range(len(param)):
        param[i] = keep * param[i] - lr * (mean[i] / correction) / (roots[i] + eps)
