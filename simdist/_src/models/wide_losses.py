"""PyTorch's loss functions in float32 on 16-bit inputs, as under autocast, for a model that computes its own loss."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

#: The operators behind ``torch.nn.functional``'s losses, which looks them up in every call, however it was imported.
_OPERATORS = {
    torch._C._nn: "cross_entropy_loss nll_loss_nd mse_loss l1_loss smooth_l1_loss huber_loss binary_cross_entropy "
    "soft_margin_loss multi_margin_loss multilabel_margin_loss",
    torch: "binary_cross_entropy_with_logits kl_div poisson_nll_loss ctc_loss cosine_embedding_loss "
    "hinge_embedding_loss margin_ranking_loss triplet_margin_loss",
}


def widen(tree: Any) -> Any:
    """Cast the 16-bit floating-point tensors in nested containers to float32."""
    return tree_map_only(Tensor, lambda x: x.float() if x.dtype in (torch.bfloat16, torch.float16) else x, tree)


def _widen_inputs(operator: Callable[..., Tensor]) -> Callable[..., Tensor]:
    return lambda *args, **kwargs: operator(*widen(args), **widen(kwargs))


_PLAIN = {(owner, name): getattr(owner, name) for owner, names in _OPERATORS.items() for name in names.split()}
_WIDE = {key: _widen_inputs(operator) for key, operator in _PLAIN.items()}
#: A count, because streamed passes run in threads and need not leave their contexts in reverse order.
_open_contexts = 0


@contextmanager
def widen_losses() -> Iterator[None]:
    """Compute the losses in float32. The context may be nested, and must cover any recomputation during backward.

    A ``TorchFunctionMode`` would not: ``backward()`` suspends it. It would also slow down every other operator.
    """
    _count_context(1)
    try:
        yield
    finally:
        _count_context(-1)


def _count_context(change: int) -> None:
    global _open_contexts
    _open_contexts += change
    for (owner, name), operator in (_WIDE if _open_contexts else _PLAIN).items():
        setattr(owner, name, operator)
