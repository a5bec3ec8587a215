"""The order in which a run reads its training examples.

A shuffled order is a sequence of passes, each of which has every example once. An example's place in that sequence is
its position in the run's global batches, so the order needs no state and does not depend on the mesh.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from simdist._src.models.rng import sample_indices, seed_from_key

Indices: TypeAlias = "npt.NDArray[np.int64]"
_Words: TypeAlias = "npt.NDArray[np.uint64]"

#: Whether training examples come in shuffled passes, or are drawn independently.
Sampling: TypeAlias = Literal["shuffled", "replacement"]

#: Number of positions that are computed together. A micro-batch is too small to repay NumPy's overhead.
_BLOCK = 256
_FEISTEL_ROUNDS = 8


class IndexSampler:
    """Chooses the training examples of each micro-batch. It samples with replacement until :meth:`start_run`.

    Args:
        batch: Number of examples per micro-batch.
        length: Length of the training data in ``unit``.
        window: Length of one example in ``unit``. In a pass, consecutive windows of text share one token, so that each
            token is a target once.

    Attributes:
        shuffles: Whether the examples come in shuffled passes.
    """

    def __init__(self, seed: int, batch: int, length: int, unit: str = "examples", window: int = 1) -> None:
        self.seed = seed
        self.batch_size = batch
        self.unit = unit
        self.window = window
        self.shuffles = False
        self._slots = range(1)
        #: The ends of the consecutive sections of the data. A pass finishes each before it starts the next.
        self._section_ends: tuple[int, ...] = (length,)

    @property
    def length(self) -> int:
        """Length of the training data in ``unit``."""
        return self._section_ends[-1]

    @property
    def read_per_step(self) -> int:
        """The amount of data that a step trains on, in ``unit``."""
        return len(self._slots) * self.batch_size * max(1, self.window - 1)

    @property
    def epochs_per_step(self) -> float:
        """The share of the training data that a step trains on."""
        return self.read_per_step / self.length

    def start_run(self, slots: range, steps: int, sampling: Sampling) -> None:
        """Prepare for a run of ``steps`` steps, each of which trains on the micro-batches ``slots``."""
        self._slots = slots
        self.shuffles = sampling == "shuffled"

    def sample(self, slot: int, step: int) -> Indices:
        """Return the offsets in the data of the examples in micro-batch ``slot`` of ``step`` (from 1), [batch]."""
        size = self.batch_size
        # A schedule that enlarges the batch asks for further slots, whose positions would be those of the next step.
        if not self.shuffles or slot not in self._slots:
            return sample_indices(self.seed, "batch", step, slot * size, size, self.length - self.window + 1).numpy()
        first = ((step - 1) * len(self._slots) + slot - self._slots.start) * size
        return shuffle(f"{self.seed}/batch", self._section_ends, self.window, first, size)


def shuffle(key: str, section_ends: tuple[int, ...], window: int, first: int, count: int) -> Indices:
    """Return the offsets of the examples at ``count`` consecutive positions of the shuffled order, [count].

    Args:
        key: The name of the random order.
        section_ends, window: See :class:`IndexSampler`.

    >>> sorted(shuffle("example", (10,), 4, 0, 3).tolist())
    [0, 3, 6]
    """
    blocks = range(first // _BLOCK, (first + count - 1) // _BLOCK + 1)
    offsets = np.concatenate([_shuffle_block(key, section_ends, window, block) for block in blocks])
    return offsets[first % _BLOCK :][:count]


@lru_cache(maxsize=1024)
def _shuffle_block(key: str, section_ends: tuple[int, ...], window: int, block: int) -> Indices:
    stride = max(1, window - 1)
    # The number of examples that end within each section or an earlier one.
    bounds = np.maximum((np.array([0, *section_ends]) - window) // stride + 1, 0)
    epochs, ranks = np.divmod(np.arange(block * _BLOCK, (block + 1) * _BLOCK), bounds[-1])
    keys = _mix(epochs.astype(np.uint64) + np.uint64(seed_from_key(key)))
    sections = np.searchsorted(bounds, ranks, "right") - 1
    for section in np.unique(sections):
        within = sections == section
        start, stop = bounds[section : section + 2].tolist()
        ranks[within] = start + _permute(ranks[within] - start, stop - start, keys[within] + np.uint64(start))
    # Later passes cut the text at other places, so that a small corpus is not reduced to a few fixed windows.
    shifts = np.where(epochs > 0, keys % np.uint64(stride), 0).astype(np.int64)
    offsets: Indices = (ranks * stride + shifts) % (section_ends[-1] - window + 1)
    return offsets


def _permute(indices: Indices, count: int, keys: _Words) -> Indices:
    """Apply to each index the pseudorandom permutation of ``range(count)`` that its key selects.

    This is a Feistel network on a square of at least ``count`` cells, which is repeated for results outside the
    range (Black and Rogaway, "Ciphers with Arbitrary Finite Domains", 2002). It needs no table of ``count`` entries.
    """
    # A square with an odd side would give only even permutations, and a tiny one would mix too slowly.
    side = np.uint64(max(math.isqrt(count - 1) // 2 * 2 + 2, 4))
    result = indices.astype(np.uint64)
    pending = np.arange(len(result))
    while len(pending):
        left, right = np.divmod(result[pending], side)
        round_keys = keys[pending]
        for _ in range(_FEISTEL_ROUNDS):
            round_keys = _mix(round_keys)
            left, right = right, (left + _mix(right + round_keys) % side) % side
        result[pending] = left * side + right
        pending = pending[result[pending] >= count]
    return result.astype(np.int64)


def _mix(x: _Words) -> _Words:
    """Hash each element with SplitMix64 (Steele et al., OOPSLA 2014)."""
    x = x + np.uint64(0x9E3779B97F4A7C15)
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))
