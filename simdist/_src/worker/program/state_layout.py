"""How a tensor of optimizer or compression state is distributed, so that a checkpoint can move to another mesh.

============== ================================================= ====================================================
Layout         Each worker holds                                 With another number of replicas
============== ================================================= ====================================================
``rows``       its rows of the tensor                            must be equal on all replicas
``shared``     the same tensor as the other shards               must be equal on all replicas
``owned``      the tensors of the matrices that it processes     unchanged
``slices``     its replica's slice of its flattened rows         unchanged
``mean_rows``  its rows of its replica's own tensor              every replica gets the mean
``mean_whole`` its own tensor for all rows, padded               every worker gets the mean, also over the shards
``warm_start`` its own starting point of an iteration            the first replica's is used; likewise for shards
============== ================================================= ====================================================
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, TypeAlias

import torch
from torch import Tensor

StateLayout: TypeAlias = Literal["rows", "shared", "owned", "slices", "mean_rows", "mean_whole", "warm_start"]


def join_rows(parts: Sequence[Tensor], length: int, dim: int = 0) -> Tensor:
    """Concatenate the shards' ``parts`` along ``dim`` and strip the padding beyond ``length`` rows."""
    return torch.cat(list(parts), dim).narrow(dim, 0, length)


def split_rows(whole: Tensor, shards: int, dim: int = 0) -> tuple[Tensor, ...]:
    """Split a tensor along ``dim`` into ``shards`` equal parts, padded with zeros; the inverse of :func:`join_rows`."""
    padding = list(whole.shape)
    padding[dim] = -whole.shape[dim] % shards
    return torch.cat([whole, whole.new_zeros(padding)], dim).chunk(shards, dim)
