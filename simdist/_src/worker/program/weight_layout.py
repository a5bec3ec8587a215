"""The description of a weight: which of its dimensions are inputs, outputs, stacked matrices and fused parts.

A module's weights are described once, from its forward pass. A *stored* parameter, which is one part of a fused weight,
keeps that description as its shape, its role and ``inputs_first``. Sharding, optimizers and compressors read those.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Literal, NamedTuple, cast

import torch
from torch import Tensor

Role = Literal["matrix", "embedding", "head", "vector"]
#: The values of the setting ``roles``. Four of them are hidden matrices, in different layouts.
RoleSetting = Literal["matrix", "transposed", "stacked", "stacked_transposed", "embedding", "head", "vector"]


class Fusion(NamedTuple):
    """The matrices that a weight fuses along one dimension: ``groups`` repetitions of slices with these ``sizes``."""

    sizes: tuple[int, ...]
    groups: int = 1

    def split(self, fused: Tensor, dim: int) -> list[Tensor]:
        """Return the separate matrices, each contiguous."""
        slices = fused.unflatten(dim, (self.groups, -1)).split_with_sizes(self.sizes, dim + 1)
        return [x.flatten(dim, dim + 1).contiguous() for x in slices]

    def join(self, matrices: Sequence[Tensor], shape: Sequence[int], dim: int) -> Tensor:
        """Invert :meth:`split` for a fused tensor of ``shape``. The matrices may have been flattened."""
        before, after = shape[:dim], shape[dim + 1 :]
        slices = [x.reshape(*before, self.groups, n, *after) for x, n in zip(matrices, self.sizes, strict=True)]
        return torch.cat(slices, dim + 1).reshape(shape)


class WeightLayout(NamedTuple):
    """How a module uses one of its parameters.

    Attributes:
        role: The kind of parameter, which selects its optimizer.
        stacked: Whether the last two dimensions are matrices and the others index them, as for experts. Otherwise the
            first dimension is one side of a single matrix, and all others are the other side.
        inputs_first: Whether a matrix is inputs x outputs, as in GPT-2, and not outputs x inputs, as in ``nn.Linear``.
            None if that is unknown.
        fusion: The parts into which the module slices the outputs, if it does and they were traced.
    """

    role: Role
    stacked: bool = False
    inputs_first: bool | None = False
    fusion: Fusion | None = None

    @property
    def setting(self) -> str:
        """The value of the setting ``roles`` that has the same effect."""
        if self.role != "matrix":
            return self.role
        return next(key for key, x in MATRIX_ROLES.items() if x[1:3] == (self.stacked, bool(self.inputs_first)))

    def override(self, setting: str) -> WeightLayout:
        """Return this layout with a value of ``roles`` applied. ``matrix`` and ``stacked`` keep a known orientation."""
        if (given := MATRIX_ROLES.get(setting)) is None:
            return self._replace(role=cast("Role", setting))
        if given.stacked == self.stacked and self.inputs_first in (True, given.inputs_first):
            return self._replace(role="matrix")
        return given

    def get_output_dim(self, dims: int) -> int | None:
        """Return the dimension of the outputs in a weight with ``dims`` dimensions, or None if that is unknown."""
        return None if self.inputs_first is None else (dims - 2 if self.stacked else 0) + self.inputs_first

    def to_stored_shape(self, shape: Sequence[int]) -> tuple[int, ...]:
        """Return the shape in which simdist stores the parameter: 1-D or 2-D, unless it is a stack of hidden matrices.

        Kernels are flattened, as in the reference implementations of Muon and Dion. Dimension 0, along which FSDP2
        shards, is always preserved.
        """
        return tuple(shape) if self.stacked and self.role == "matrix" else flatten_to_matrix(tuple(shape) or (1,))


#: The values of ``roles`` that select the optimizer of hidden matrices.
MATRIX_ROLES = {
    "matrix": WeightLayout("matrix"),
    "transposed": WeightLayout("matrix", inputs_first=True),
    "stacked": WeightLayout("matrix", stacked=True),
    "stacked_transposed": WeightLayout("matrix", stacked=True, inputs_first=True),
}


def is_stack(shape: tuple[int, ...], role: str) -> bool:
    """Return whether a stored parameter is a stack of matrices, such as experts, in its last two dimensions."""
    return role == "matrix" and len(shape) > 2


def flatten_to_matrix(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a shape with all dimensions after the first flattened, as for a kernel (out, in, height, width)."""
    return shape if len(shape) <= 2 else (shape[0], prod(shape[1:]))


def get_matrix_shape(shape: tuple[int, ...], role: str) -> tuple[int, ...]:
    """Return the shape of each matrix of a stored parameter. A vector keeps its shape."""
    return shape[-2:] if is_stack(shape, role) else flatten_to_matrix(shape)
