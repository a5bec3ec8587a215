"""The description of a model whose layers are split among the workers of a tensor-parallel group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

import torch

from simdist._src.base.compute_types import Checkpointing


class TensorCollective(NamedTuple):
    """A collective of activations or their gradients, which blocks the computation.

    Attributes:
        part: The layer that it belongs to, for the ledger.
        numel: Elements of the whole tensor: the output of an all-gather, or the input of a reduction.
        dtype: None for the dtype of the forward and backward passes.
    """

    op: Literal["all_reduce", "all_gather", "reduce_scatter"]
    part: str
    numel: int
    dtype: torch.dtype | None = None


class SegmentCollectives(NamedTuple):
    """The tensor-parallel collectives of one forward segment for one micro-batch, in order.

    Attributes:
        recomputed: The forward collectives that each activation checkpointing mode repeats in the backward pass.
        redundant: The elements that the forward and the backward pass read and write beyond this worker's share,
            because every worker of the group repeats the same elementwise work.
    """

    forward: tuple[TensorCollective, ...]
    backward: tuple[TensorCollective, ...]
    recomputed: Mapping[Checkpointing, tuple[TensorCollective, ...]] = {}
    redundant: tuple[float, float] = 0.0, 0.0


class TensorSplit(NamedTuple):
    """The communication within each group of ``size`` workers that share the layers of a model.

    Attributes:
        segments: The collectives of each forward segment of the whole model.
        partial_gradients: The parameters that every worker stores but applies only to its own tokens or heads, so that
            their gradients must be summed over the group.
    """

    size: int
    segments: tuple[SegmentCollectives, ...]
    partial_gradients: frozenset[str]
