"""Deterministic random streams keyed by (seed, purpose, worker, step).

The numbers do not depend on the engine or on the number of actors.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch

__all__ = ["normal", "stream"]


def stream(seed: int, purpose: str, worker: int | None = None, step: int | None = None) -> torch.Generator:
    """Return a CPU generator whose state depends only on the arguments.

    Pass ``worker=None`` for a stream that all workers share, such as for initial weights or an initial low-rank basis.
    """
    key = f"{seed}/{purpose}/{worker}/{step}".encode()
    number = int.from_bytes(hashlib.blake2b(key, digest_size=8).digest(), "little") >> 1
    return torch.Generator().manual_seed(number)


class UniformStream:
    """The uniform samples of :func:`stream`, and for each other device those of its own generator with that seed."""

    def __init__(self, seed: int, purpose: str, worker: int | None = None, step: int | None = None) -> None:
        self._generators = {"cpu": stream(seed, purpose, worker, step)}

    def draw(self, shape: Sequence[int], device: torch.device) -> torch.Tensor:
        """Return the next float32 samples in [0, 1) on ``device``."""
        if device.type not in self._generators:
            self._generators[device.type] = torch.Generator(device).manual_seed(self._generators["cpu"].initial_seed())
        # A plan replaces the default device, and must not draw for a model of real size.
        place = None if device.type == "cpu" else device
        return torch.rand(tuple(shape), generator=self._generators[device.type], device=place)


def normal(
    shape: tuple[int, ...], seed: int, purpose: str, worker: int | None = None, step: int | None = None
) -> torch.Tensor:
    """Sample standard normals from a seeded generator, in float64 so that runs of every dtype get the same values."""
    return torch.randn(shape, generator=stream(seed, purpose, worker, step), dtype=torch.float64)
