"""The gradient of a large tied embedding, added row by row instead of as a dense matrix.

Autograd fills a ``[vocabulary, width]`` matrix for the lookup's gradient, and another for its sum with the output
layer's. Each can be half the size of a small language model, although a batch touches only a few rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import torch
from torch import Tensor, nn

from simdist._src.worker.linalg.blockwise import has_blocks


def find_tied_embedding(module: nn.Module) -> nn.Embedding | None:
    """Return a large, trained CPU embedding with default gradients whose weight exactly one other layer shares.

    With further uses, the order of their additions would change the rounding.
    """
    uses = Counter(id(x) for _, x in module.named_parameters(remove_duplicate=False))
    for layer in module.modules():
        if type(layer) is nn.Embedding and not (layer.sparse or layer.scale_grad_by_freq):
            weight = layer.weight
            if uses[id(weight)] == 2 and weight.requires_grad and has_blocks(weight):
                return layer
    return None


def run_backward(compute_loss: Callable[[], Tensor], embedding: nn.Embedding | None) -> Tensor:
    """Return ``compute_loss()`` after its ``backward()``, which gives equal gradients with or without ``embedding``."""
    lookups: list[tuple[Tensor, Tensor]] = []

    def detach_lookup(layer: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor | None:
        # Autograd would add the gradient of the first lookup last, so deferring only that one keeps the order.
        if lookups or not (args and output.requires_grad):
            return None
        lookups.append((args[0], leaf := output.detach().requires_grad_()))
        return leaf.clone()  # models add positions in place

    if embedding is None:
        (loss := compute_loss()).backward()
        return loss
    with embedding.register_forward_hook(detach_lookup, prepend=True):
        loss = compute_loss()
    loss.backward()
    for tokens, leaf in lookups:
        if leaf.grad is not None:
            _add_rows(embedding, tokens, leaf.grad)
    return loss


def _add_rows(embedding: nn.Embedding, tokens: Tensor, grad: Tensor) -> None:
    """Add to the weight's gradient that of a lookup of ``tokens``, whose output has the gradient ``grad``."""
    weight, (rows, positions) = embedding.weight, tokens.unique(return_inverse=True)
    sums = torch.ops.aten.embedding_dense_backward(grad, positions, len(rows), -1, False)
    if embedding.padding_idx is not None:
        sums[rows == embedding.padding_idx] = 0
    if weight.grad is None:
        weight.grad = torch.zeros_like(weight)
    weight.grad[rows] += sums
