"""Inference of a model's conventional throughput unit: tokens, images or examples."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

#: Channel counts of grayscale, RGB and RGBA images.
_CHANNELS = (1, 3, 4)


def infer_throughput_unit(batch: Any) -> tuple[int, str]:
    """Return the size of a batch and what it counts: tokens, images or examples.

    An integer input of shape [examples, length] counts as tokens, unless the batch also has per-example tensors such as
    class labels. In that case each sequence is one example.

    >>> import torch
    >>> ids, label = torch.zeros(8, 128, dtype=torch.int64), torch.zeros(8, dtype=torch.int64)
    >>> batches = (ids, ids), (ids, label), (torch.zeros(8, 3, 32, 32), label)
    >>> tuple(map(infer_throughput_unit, batches))
    ((1024, 'tokens'), (8, 'examples'), (8, 'images'))
    """
    tensors = [x for x in tree_leaves(batch) if isinstance(x, Tensor) and x.ndim]
    if not tensors:
        return 1, "examples"
    first, *others = tensors
    if not first.is_floating_point() and first.ndim == 2 and all(x.shape[:2] == first.shape for x in others):
        return first.numel(), "tokens"
    image = first.is_floating_point() and first.ndim == 4 and first.shape[1] in _CHANNELS
    return len(first), "images" if image else "examples"
