"""The layout of one FSDP unit's parameters in flat communication buffers."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from math import prod

import torch
from torch import Tensor

from simdist._src.base.compute_types import RecomputeFractions
from simdist._src.worker.program import Axis, MeshShape, Worker
from simdist._src.worker.program.placement import UNSPLIT, Placement
from simdist._src.worker.program.transfer_labels import Wire


@dataclass(frozen=True)
class Piece:
    """The layout of one sharded parameter in an FSDP unit's flat buffer.

    Attributes:
        shape: The parameter's shape with the sharded dimension moved to the front, as in its shards.
        rows: Rows per shard, including padding.
        synced: Whether the gradient is all-reduced over replicas. False if the optimizer synchronizes replicas.
        wire: ``"vectors"`` for a bias or norm weight that is sent in a separate buffer with its own encoding, or None.
        trained: Whether the parameter requires a gradient.
        reached: Whether the loss ever depends on the parameter.
        dim: The position of the sharded dimension in the model's parameter.
        _placement: How tensor and expert parallelism divide the parameter. ``shape`` is then that of one part.
        role: The kind of parameter, such as a hidden ``matrix``, which selects its optimizer and compressor.
    """

    name: str
    shape: tuple[int, ...]
    rows: int
    synced: bool
    wire: Wire | None = None
    trained: bool = True
    reached: bool = True
    dim: int = 0
    _placement: Placement = UNSPLIT
    role: str = "matrix"

    @property
    def placement(self) -> Placement:
        """How tensor and expert parallelism divide the parameter."""
        return self._placement

    def __hash__(self) -> int:
        return hash(self.name)  # cheap, because every step uses tuples of pieces as dict keys

    @property
    def full_shape(self) -> tuple[int, ...]:
        """Shape of the parameter in the model."""
        return (*self.shape[1 : self.dim + 1], self.shape[0], *self.shape[self.dim + 1 :])

    @cached_property
    def size(self) -> int:
        """Number of elements in one worker's shard of the parameter, including padding."""
        return self.rows * prod(self.shape[1:])

    @property
    def local_shape(self) -> tuple[int, ...]:
        """Shape of one worker's shard of the parameter, including padding."""
        return (self.rows, *self.shape[1:])

    def count_shards(self, mesh: MeshShape) -> int:
        """Return how many ranks shard this parameter: the FSDP size, divided by the EP degree for an MoE expert."""
        return mesh.shards // self.placement.experts

    def _get_shard_axis(self, worker: Worker) -> Axis:
        """Return the process group over which FSDP shards this parameter."""
        return self.placement.restrict_worker(worker).mesh.shards

    def chunks(self, x: Tensor, shards: int) -> Tensor:
        """Split the full parameter ``x`` into zero-padded flat FSDP shards, ``[..., shards, elements per shard]``."""
        if self.dim:
            x = x.movedim(self.dim - len(self.shape), -len(self.shape))
        flat = x.flatten(-len(self.shape))
        missing = shards * self.size - flat.shape[-1]
        if missing:
            flat = torch.nn.functional.pad(flat, (0, missing))
        chunks: Tensor = flat.unflatten(-1, (shards, self.size))
        return chunks

    def _select_chunk(self, x: Tensor, index: int) -> Tensor:
        """Return FSDP shard number ``index`` of the full parameter ``x``, flattened and zero-padded."""
        flat = x.movedim(self.dim - len(self.shape), -len(self.shape)).flatten(-len(self.shape))
        chunk = flat[..., index * self.size : (index + 1) * self.size]
        missing = self.size - chunk.shape[-1]
        # Pad only the chunk, since padding all of x would fragment the heap.
        return torch.nn.functional.pad(chunk, (0, missing)) if missing else chunk

    def write_chunks(self, x: Tensor, out: Tensor, add: bool = False) -> None:
        """Split the full tensor ``x`` into flat, zero-padded FSDP shards, and copy the shards into ``out``.

        ``out`` has the shape ``[..., shards, elements per shard]``. If ``add`` is set, the shards are added to ``out``.
        """
        flat = x.movedim(self.dim - len(self.shape), -len(self.shape)).flatten(-len(self.shape))
        full, rest = divmod(flat.shape[-1], self.size or 1)
        write, flat = (Tensor.add_, flat.to(out.dtype)) if add else (Tensor.copy_, flat)
        if full:
            write(out[..., :full, :], flat[..., : full * self.size].unflatten(-1, (full, self.size)))
        if rest:
            write(out[..., full, :rest], flat[..., -rest:])
            out[..., full, rest:] = 0
        out[..., full + bool(rest) :, :] = 0

    def whole(self, chunks: Tensor) -> Tensor:
        """Merge flat FSDP shards ``[..., shards, elements per shard]`` into the full, unpadded parameter."""
        flat = chunks.flatten(-2)
        full: Tensor = flat.narrow(-1, 0, prod(self.shape)).unflatten(-1, self.shape)
        return full.movedim(-len(self.shape), self.dim - len(self.shape)).contiguous() if self.dim else full

    def reorder(self, x: Tensor, source: Piece) -> Tensor:
        """Convert the full parameter ``x`` from the layout ``source`` to this one, which may shard another dimension.

        Each layout stores the parameter with its own sharded dimension first, so this only permutes dimensions.
        """
        return x.movedim(0, source.dim).movedim(self.dim, 0)

    def local(self, chunk: Tensor) -> Tensor:
        """Unflatten the last dimension of ``chunk``, one rank's flat shard of the parameter, to the shard's shape."""
        rows: Tensor = chunk.unflatten(-1, (self.rows, *self.shape[1:]))
        return rows

    def zero_padding(self, x: Tensor, worker: Worker) -> Tensor:
        """Return ``x``, this worker's shard, with zeros in the padding rows, which lossy encoding may have filled."""
        shards = self._get_shard_axis(worker)
        if self.rows * shards.size == self.shape[0]:
            return x
        real = shards.share(
            worker.ops.alike(torch.arange(self.rows * shards.size, device=x.device) < self.shape[0]), -1
        )
        return torch.where(real.reshape(*real.shape, *(1 for _ in self.shape[1:])), x, 0)


@dataclass(frozen=True)
class UnitLayout:
    """The layout of one FSDP unit, a group of parameters that are gathered and reduced together.

    Attributes:
        groups: The parameters in each all-gather bucket. By default, there is one bucket. Expert-parallel parameters
            get a separate bucket. Biases and norm weights optionally do too.
        buffers: The parameters in each gradient bucket, divided as in ``groups``. In an unsharded model, gradients that
            DDP all-reduces never share a bucket with gradients that the optimizer synchronizes itself.
        regather: Whether the unit is resharded after forward and gathered again for backward.
        differentiated: Whether the unit has a backward pass.
        root: Whether this is the root unit.
        again: For each activation checkpointing mode, the fraction of forward FLOPs that backward recomputes.
        is_secondary: In a pass's list of all-gathers, whether the unit comes from the shards kept after forward.
    """

    name: str
    pieces: tuple[Piece, ...]
    groups: tuple[tuple[Piece, ...], ...]
    buffers: tuple[tuple[Piece, ...], ...]
    regather: bool
    differentiated: bool
    root: bool
    again: RecomputeFractions
    forward_flops: float = 0.0
    backward_flops: float = 0.0
    is_secondary: bool = field(default=False, compare=False)

    def __hash__(self) -> int:
        return hash(self.name)

    @cached_property
    def shard_numel(self) -> int:
        """Number of elements in one shard of the unit's parameters, including padding."""
        return sum(piece.size for piece in self.pieces)

    @cached_property
    def numel(self) -> int:
        """Number of elements in the unit's full parameters, excluding padding."""
        return sum(prod(piece.shape) for piece in self.pieces)
