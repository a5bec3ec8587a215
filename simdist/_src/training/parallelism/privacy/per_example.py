"""Per-example gradients and their clipped sum."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from simdist._src.base.errors import InputError
from simdist._src.training.parallelism.grad_clipping import EPS
from simdist._src.worker.program.objective import MicroBatch, MicroBatchResult, Objective, Params, RngKey, is_unlabeled

#: Memory budget in bytes for the per-example gradients of one vectorized pass.
VMAP_BYTES = 32 * 2**20


def split_batch(batch: Any) -> list[Any]:
    """Split a batch along dimension 0 into batches of one example.

    Raises:
        InputError: If its tensors do not all have one row per example.
    """

    def has_rows(x: Any) -> bool:
        # default_collate leaves strings in lists.
        return x.ndim > 0 if isinstance(x, Tensor) else isinstance(x, list | tuple) and set(map(type, x)) == {str}

    sizes = {len(x) for x in tree_leaves(batch, has_rows) if has_rows(x)}
    if len(sizes) != 1:
        raise InputError(
            f"privacy.sampling: got a batch whose first dimensions are {sorted(sizes)}, so it cannot be split into "
            "examples; expected one row per example in every tensor, or sampling 'poisson'"
        )

    def select(i: int) -> Any:
        return tree_map(lambda x: x[i : i + 1] if has_rows(x) else x, batch, is_leaf=has_rows)

    return [select(i) for i in range(sizes.pop())]


def sum_clipped_gradients(
    objective: Objective,
    params: Params,
    examples: Sequence[Any],
    draw: RngKey,
    clip: float,
    baseline: Params | None = None,
) -> tuple[Params, Tensor]:
    """Return the sum of the examples' gradients, each clipped to the norm ``clip``, and their mean loss.

    The norm covers all parameters. Results are in at least float32, and omit the parameters that no example reaches.

    Args:
        examples: One batch for each example.
        baseline: Other parameters. Each example's gradient there is subtracted before clipping.
    """
    iterate = _iter_vectorized if objective.vectorises and objective.differentiate is None else _iter_one_by_one
    total: Params = {}
    losses = []
    chunks = iterate(objective, params, examples, draw)
    if baseline is not None:
        chunks = _subtract(chunks, iterate(objective, baseline, examples, draw), next(iter(params.values())).device)
    for gradients, loss in chunks:
        losses.append(_upcast(loss))
        rows = {name: _upcast(x).reshape(len(loss), -1) for name, x in gradients.items()}
        if not rows:
            continue
        norms = torch.stack([torch.linalg.vector_norm(x, dim=1) for x in rows.values()]).square().sum(0).sqrt()
        factors = (clip / (norms + EPS)).clamp(max=1.0)
        for name, x in rows.items():
            clipped = (factors.to(x.dtype) @ x).view(params[name].shape)
            total[name] = total[name].add_(clipped) if name in total else clipped
    labeled = [loss for loss in losses if objective.differentiate is None or not is_unlabeled(loss)]
    return total, torch.cat(labeled).mean() if labeled else losses[0][0]


def _subtract(
    chunks: Iterator[tuple[Params, Tensor]], baselines: Iterator[tuple[Params, Tensor]], device: torch.device
) -> Iterator[tuple[Params, Tensor]]:
    """Yield ``chunks`` minus the gradients of ``baselines``, which see the same random numbers, as of dropout."""
    while True:
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            baseline = next(baselines, None)
        if baseline is None:
            return
        gradients, loss = next(chunks)
        yield gradients | {name: gradients.get(name, 0) - x for name, x in baseline[0].items()}, loss


def _iter_one_by_one(
    objective: Objective, params: Params, examples: Sequence[Any], draw: RngKey
) -> Iterator[tuple[Params, Tensor]]:
    """Yield the gradients and the loss ``[1]`` of each example from a pass of its own, which suits any model."""
    scale = objective.scaler.apply if objective.scaler else lambda loss: loss
    for example in examples:
        micro = MicroBatch(example, draw)
        if objective.differentiate is not None:
            result = objective.differentiate(params, {}, micro, scale)
        else:
            leaves = {name: x.detach().requires_grad_(objective.requires_grad(name)) for name, x in params.items()}
            loss = scale(objective.run(leaves, {}, micro)[0])
            result = MicroBatchResult(loss, _differentiate(loss, leaves), {})
        loss, gradients, _ = result.unscale(objective.scaler)
        yield {name: x.to_dense() for name, x in gradients.items()}, loss.detach().reshape(1)


def _iter_vectorized(
    objective: Objective, params: Params, examples: Sequence[Any], draw: RngKey
) -> Iterator[tuple[Params, Tensor]]:
    """Yield the gradients ``[examples, ...]`` and the losses of as many examples at a time as fit the budget."""
    size = max(1, VMAP_BYTES // sum(x.numel() * x.element_size() for x in params.values()))
    compute_losses = objective.stacked_loss or torch.func.vmap(
        lambda params, data: objective.run(params, {}, MicroBatch(data, draw))[0]
    )
    for first in range(0, len(examples), size):
        chunk = examples[first : first + size]
        # Each example has its own slice of every leaf, so the gradient of the sum holds the per-example gradients.
        leaves = {
            name: x.detach().expand(len(chunk), *x.shape).requires_grad_(objective.requires_grad(name))
            for name, x in params.items()
        }
        losses = compute_losses(leaves, tuple(torch.stack(parts) for parts in zip(*chunk, strict=True)))
        yield _differentiate(losses.sum(), leaves), losses.detach()


def _differentiate(loss: Tensor, leaves: Params) -> Params:
    trainable = {name: x for name, x in leaves.items() if x.requires_grad}
    gradients = torch.autograd.grad(loss, list(trainable.values()), allow_unused=True)
    return {name: x for name, x in zip(trainable, gradients, strict=True) if x is not None}


def _upcast(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))
