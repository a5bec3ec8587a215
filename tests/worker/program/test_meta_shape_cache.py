"""Cached calls on meta tensors give the same shapes, strides, dtypes and aliases as plain ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.engines.dry_run import META, meta_random_mode
from simdist._src.models.flops.counter import FlopCounter, storage_of, tensors_in
from simdist._src.worker.program.meta_shape_cache import MetaShapeCache

CALLS: dict[str, Callable[[Tensor], Any]] = {
    "promotion": lambda x: (x.long() * 1, x.long() * 1.0, x.bool() * True, x.bool() * 1),
    "strides": lambda x: (x.mT + 1, x.mT.contiguous() + 1),
    "copy or view": lambda x: (x.mT.reshape(-1), x.reshape(-1), x.double(), x.float()),
    "in place": lambda x: (x.add_(1), torch.add(x, 1, out=x), torch.add(x, 1)),
    "named results": lambda x: torch.linalg.qr(x).R,
    "real mask": lambda x: (x[torch.arange(4) < 1], x[torch.arange(4) < 3]),
    "real scalar": lambda x: x * torch.tensor(2.0, dtype=torch.float64),
    "autograd": lambda x: (x.exp(), x.detach().requires_grad_().exp()),
    "vmap": lambda x: (x[0].sum(), torch.vmap(torch.sum)(x)),
    "real result": lambda x: (torch.ones(2, device="cpu"), x.new_zeros(2, device="cpu")),
}


def describe(call: Callable[[Tensor], Any]) -> list[tuple[object, ...]]:
    """Call twice; return each result's metadata and the index of the first tensor that shares its storage."""
    x = torch.empty(4, 3, device=META)
    tensors = [x, *tensors_in([call(x), call(x)])]
    storages = [storage_of(y) for y in tensors]
    return [(y.shape, y.stride(), y.dtype, y.device, y.requires_grad, storages.index(storage_of(y))) for y in tensors]


@pytest.mark.parametrize("name", CALLS)
def test_results_equal_those_of_plain_calls(name: str) -> None:
    with meta_random_mode():
        cached = describe(CALLS[name])
    assert cached == describe(CALLS[name])


def test_each_distinct_call_runs_once() -> None:
    cache, shapes = MetaShapeCache(), []

    def double(x: Tensor) -> Tensor:
        shapes.append(x.shape)
        return x * 2

    for size in (2, 3, 2, 3):
        assert cache.call(double, (torch.empty(size, device=META),), {}).shape == (size,)
    assert shapes == [(2,), (3,)]


def test_a_flop_counter_sees_repeated_calls() -> None:
    cache, x = MetaShapeCache(), torch.empty(4, 4, device=META)
    cache.call(torch.mm, (x, x), {})
    with FlopCounter() as counter:
        cache.call(torch.mm, (x, x), {})
    assert counter.flops == 2 * 4**3
