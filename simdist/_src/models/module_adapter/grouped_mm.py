"""Grouped matmuls (mixture-of-experts layers) on the meta device.

PyTorch computes ``F.grouped_mm`` in any dtype, but its meta kernel accepts only bfloat16 rows that are
multiples of 16 bytes. Costs are also needed for experts of other sizes, which run without this operator.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, _meta_registrations


@contextmanager
def grouped_mm_in_any_dtype(device: torch.device) -> Iterator[None]:
    """Replace the meta kernel of ``_grouped_mm`` by one that accepts any dtype, and restore it on exit.

    The context must cover the backward pass too, and may be nested. It does nothing unless ``device`` is the meta
    device and this PyTorch version has the operator.
    """
    meta_kernel = getattr(_meta_registrations, "meta_grouped_mm", None)
    if device.type != "meta" or meta_kernel is None:
        yield
        return

    def grouped_mm(
        a: Tensor,
        b: Tensor,
        offs: Tensor | None = None,
        bias: Tensor | None = None,
        out_dtype: torch.dtype | None = None,
    ) -> Tensor:
        out: Tensor = meta_kernel(_align(a), _align(b), offs, bias)
        return out.to(out_dtype or a.dtype)

    # A kernel runs below all dispatch modes, so the FLOP and memory counters do not see the casts.
    with torch.library._scoped_library("aten", "IMPL", "Meta") as library:
        library.impl("_grouped_mm", grouped_mm, allow_override=True)
        yield


def _align(x: Tensor) -> Tensor:
    """Return a bfloat16 tensor of the shape of ``x`` whose rows start at multiples of 16 bytes."""
    *leading, columns = x.shape
    return x.new_empty((*leading, columns + -columns % 8), dtype=torch.bfloat16)[..., :columns]
