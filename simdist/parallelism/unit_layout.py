"""How the parameters of one FSDP unit lie in the flat buffers that travel."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor

from simdist.compat.signatures import accept_old_arguments, init_unit_layout
from simdist.compute_types import Again
from simdist.program.transfer_labels import Wire


@dataclass(frozen=True)
class Piece:
    """One parameter's place in a unit's flat buffer; ``wire``: a kind of payload of its own, which travels apart."""

    name: str
    shape: tuple[int, ...]
    rows: int
    synced: bool
    wire: Wire | None = None
    trained: bool = True
    reached: bool = True

    @property
    def size(self) -> int:
        """Numbers in one worker's (padded) chunk."""
        return self.rows * prod(self.shape[1:])

    @property
    def local_shape(self) -> tuple[int, ...]:
        """Shape of one worker's (padded) rows."""
        return (self.rows, *self.shape[1:])

    def chunks(self, x: Tensor, shards: int) -> Tensor:
        """Cut a full value ``[..., *shape]`` into padded chunks ``[..., shards, size]``."""
        flat = x.flatten(-len(self.shape))
        missing = shards * self.size - flat.shape[-1]
        if missing:
            flat = torch.nn.functional.pad(flat, (0, missing))
        chunks: Tensor = flat.unflatten(-1, (shards, self.size))
        return chunks

    def whole(self, chunks: Tensor) -> Tensor:
        """Join chunks ``[..., shards, size]`` to the full value ``[..., *shape]``, dropping the padding."""
        flat = chunks.flatten(-2)
        full: Tensor = flat.narrow(-1, 0, prod(self.shape)).unflatten(-1, self.shape)
        return full

    def local(self, chunk: Tensor) -> Tensor:
        """Shape one chunk ``[..., size]`` as this worker's rows ``[..., rows, *shape[1:]]``."""
        rows: Tensor = chunk.unflatten(-1, (self.rows, *self.shape[1:]))
        return rows


@accept_old_arguments(init_unit_layout)
@dataclass(frozen=True)
class UnitLayout:
    """One FSDP unit: what travels together.

    Attributes:
        groups: what is gathered as one flat buffer: all pieces, or vectors apart.
        buffers: the flat gradient buffers of the unit. With shards there is one per group; without, there is nothing to
            scatter, and parameters that replicas sync in different ways are packed apart.
        regather: whether the unit is freed after a forward pass, and gathered again for the backward pass.
        differentiated: whether a backward pass goes through it.
        root: whether it is the root unit.
        again: what activation checkpointing computes once more.
    """

    name: str
    pieces: tuple[Piece, ...]
    groups: tuple[tuple[Piece, ...], ...]
    buffers: tuple[tuple[Piece, ...], ...]
    regather: bool
    differentiated: bool
    root: bool
    again: Again
    forward_flops: float = 0.0
    backward_flops: float = 0.0

    @property
    def numel(self) -> int:
        """Numbers in the unit's full parameters, without padding."""
        return sum(prod(piece.shape) for piece in self.pieces)
