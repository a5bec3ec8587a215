"""A summation whose result is bitwise independent of memory layout and batch dimensions."""

from __future__ import annotations

from torch import Tensor
from torch.nn.functional import pad


def tree_sum(x: Tensor) -> Tensor:
    """Sum ``[..., length]`` over its last dimension in float64, by repeatedly adding the two halves.

    The order of ``torch.sum`` depends on strides and on the other dimensions, so a worker's quantization scales would
    depend on whether it is simulated alone or batched with other workers.
    """
    x = x.double()
    while x.shape[-1] > 1:
        if x.shape[-1] % 2:
            x = pad(x, (0, 1))
        low, high = x.chunk(2, -1)
        x = low + high
    return x[..., 0]
