"""Data-dependent control flow that also works on meta tensors. All branches on tensor values go through here."""

from __future__ import annotations

from torch import Tensor


def decide[T: (bool, int)](x: Tensor, planned: T) -> T:
    """Convert a one-element tensor to the type of ``planned`` (bool or int), for use in a branch or a shape.

    Meta tensors have no values, so for them this returns ``planned``: the outcome that a dry run (``simdist plan``)
    assumes. Pass the typical case, e.g. well-conditioned matrices, no fallback, or a low-rank optimizer's initial rank.

    >>> import torch
    >>> decide(torch.tensor(3), planned=0), decide(torch.empty((), device="meta"), planned=True)
    (3, True)
    """
    return planned if x.is_meta else type(planned)(x)
