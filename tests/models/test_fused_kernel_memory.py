"""Fused meta kernels apply inside torch's own layers, and only in the thread that enables them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from simdist._src.models.fused_kernel_memory import FusedKernels


@pytest.mark.parametrize("inside_another_mode", [False, True])
def test_multihead_attention_saves_no_scores(inside_another_mode: bool) -> None:
    length = 64
    layer = nn.MultiheadAttention(8, 2, batch_first=True, device="meta")
    x = torch.empty(1, length, 8, device="meta")
    shapes = []

    def record(saved: Tensor) -> Tensor:
        shapes.append(saved.shape[-2:])
        return saved

    outer = torch.device("meta") if inside_another_mode else nullcontext()
    with outer, FusedKernels(), saved_tensors_hooks(record, lambda saved: saved):
        layer(x, x, x, need_weights=False)
    assert shapes
    assert (length, length) not in shapes


def test_other_threads_compute_real_values() -> None:
    x = torch.arange(24.0).view(1, 2, 3, 4)

    def compute() -> tuple[Tensor, Tensor]:
        return F.rms_norm(x, (4,)), F.scaled_dot_product_attention(x, x, x)

    expected = compute()
    with ThreadPoolExecutor(1) as pool, FusedKernels():
        actual = pool.submit(compute).result()
    torch.testing.assert_close(actual, expected)
