"""Seeded subsets of a worker's parameter shards, for schedules that exchange only part of the model."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

import torch
from torch import Tensor

from simdist._src.training.parallelism import Piece, Values
from simdist._src.worker.program import Worker
from simdist._src.worker.program.random import stream


class SparseSubsets:
    """Equally large subsets of the concatenated shards of ``pieces``, which all workers derive from the seed.

    Args:
        fraction: Share of the elements in each subset, rounded up.
        rotates: Whether consecutive subsets cover a random permutation, instead of being drawn independently.
    """

    def __init__(self, pieces: Sequence[Piece], fraction: float, rotates: bool, seed: int) -> None:
        self._pieces, self._rotates, self._seed = pieces, rotates, seed
        self.size = sum(piece.size for piece in pieces)
        # Decimal arithmetic, because 0.07 * 100 exceeds 7 in floating point.
        self.count = math.ceil(Fraction(str(fraction)) * self.size)
        #: The latest permutations by number, which the workers of a process share.
        self._drawn: dict[int, Tensor] = {}

    def select(self, exchange: int, device: torch.device) -> Tensor:
        """Return the positions in a worker's concatenated shards for an exchange, numbered from 0."""
        if device.type == "meta":
            return torch.empty(self.count, dtype=torch.int64, device=device)
        number, part = divmod(exchange, -(-self.size // self.count) if self._rotates else 1)
        if number not in self._drawn:
            # A delayed exchange may still need the previous permutation of a rotation.
            self._drawn = dict([*self._drawn.items()][-1:] if self._rotates else ())
            self._drawn[number] = torch.randperm(self.size, generator=stream(self._seed, "sparta", step=number))
        # The last part overlaps the one before it, so that all have the same length.
        return self._drawn[number].narrow(0, min(part * self.count, self.size - self.count), self.count).to(device)

    def flatten(self, shards: Values) -> Tensor:
        """Concatenate the shards into ``[..., size]``."""
        parts = [shards[piece.name].flatten(-len(piece.shape)) for piece in self._pieces]
        lead = torch.broadcast_shapes(*(part.shape[:-1] for part in parts))
        return torch.cat([part.expand(*lead, -1) for part in parts], -1)

    def scatter(self, worker: Worker, flat: Tensor, positions: Tensor, values: Tensor) -> Values:
        """Return the shards in ``flat``, with ``values`` at ``positions``."""
        lead = torch.broadcast_shapes(flat.shape[:-1], values.shape[:-1])
        flat = flat.expand(*lead, -1).index_copy(-1, positions, values.expand(*lead, -1))
        parts = zip(self._pieces, flat.split([piece.size for piece in self._pieces], -1), strict=True)
        return {piece.name: piece.zero_padding(piece.local(part), worker) for piece, part in parts}
