"""Compression of equally large gradients as one batch, which saves most of the operator calls for small tensors.

The gradients are stacked along a new first dimension, which codecs treat like a worker dimension. Each gradient keeps
its own messages, noise and requests, so values, bytes and times are those of separate calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import torch

from simdist._src.training.aggregation.aggregation import AggregationResult, ReductionContexts, Tensors
from simdist._src.training.aggregation.compression import Compression
from simdist._src.training.aggregation.context import ReductionContext
from simdist._src.worker.program.interception import split_requests

#: Larger gradients gain nothing from fewer calls, and their stacked copies would take memory.
_MAX_ELEMENTS = 2**16


@dataclass(frozen=True)
class _BatchContext(ReductionContext):
    """The context of flat gradients that are stacked in the order of ``batched_channels``."""

    batched_channels: tuple[ReductionContext, ...] = ()


async def combine_in_batches(
    method: Compression, gradients: Tensors, states: Mapping[str, Any], contexts: ReductionContexts
) -> AggregationResult:
    """Return :meth:`Compression.combine` of a method that sees only flat gradients and awaits one request at a time."""
    groups: dict[object, list[str]] = defaultdict(list)
    for name, x in gradients.items():
        context = contexts[name]
        is_batched = context.real is None and x.numel() <= _MAX_ELEMENTS and not x.is_meta
        layouts = [(part.shape, part.dtype) for part in (context.flat(x), *states[name])] if is_batched else [name]
        groups[(context.axis.name, *layouts)].append(name)
    means = {}
    new_states = {}

    async def average(names: Sequence[str]) -> None:
        first = contexts[names[0]]
        if len(names) == 1:
            means[first.name], new_states[first.name] = await method.mean(
                gradients[first.name], states[first.name], first
            )
            return
        changes: dict[str, Any] = {"shape": (prod(first.shape),), "batched_channels": tuple(map(contexts.get, names))}
        batch = _BatchContext(**vars(first) | changes)
        x = torch.stack([contexts[name].flat(gradients[name]) for name in names])
        state = states[first.name]._make(map(torch.stack, zip(*(states[name] for name in names), strict=True)))
        mean, state = await method.mean(x, state, batch)
        for index, name in enumerate(names):
            means[name] = contexts[name].shaped(mean[index])
            new_states[name] = state._make(part[index] for part in state)

    await split_requests([(average(names), names) for names in groups.values()], order=[*gradients])
    return means, new_states
