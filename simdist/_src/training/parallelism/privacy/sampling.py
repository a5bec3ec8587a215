"""Poisson sampling, which privacy accountants assume: every example joins a step's batch independently."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.shards import DataShards
from simdist._src.models.rng import seed_from_key

#: Slot numbers set aside for the examples of one micro-batch, which are loaded one by one with their own random seeds.
_EXAMPLE_SLOTS = 2**32


@dataclass(frozen=True, eq=False)
class PoissonSampler:
    """Sampler of micro-batches whose expected size is ``data.batch_size``.

    Each data shard is sampled once per step, and its examples are dealt at random to the micro-batches that draw on it.
    An example is thus used at most once in a step, and the step's examples do not depend on the mesh.

    Attributes:
        data: The run's data shards, or a single one that holds all the data.
        replica_workers: Number of workers in a replica.
        accumulate: Micro-batches per worker and step.
    """

    data: DataShards
    replica_workers: int
    accumulate: int

    def compute_rate(self, shard: int, *, assigned: bool) -> float:
        """Return the probability that a step samples an example of a data shard.

        Args:
            assigned: Whether the schedule gives the shard to one replica, instead of all shards to all workers.
        """
        workers = self.replica_workers if assigned else len(self.data.workers) / len(self.data.lengths)
        return min(1.0, workers * self.accumulate * self.data.batch_size / int(self.data.lengths[shard]))

    def select(self, slot: int, step: int, data_shard: int | None = None) -> Indices:
        """Return the offsets in the training data of the examples in micro-batch ``slot`` of ``step``."""
        count = len(self.data.lengths)
        if data_shard is not None:
            slots = self.replica_workers * self.accumulate
            shard = data_shard if count > 1 else 0
            offsets, places = self._draw(shard, f"{step}/{slot // slots}", slots, assigned=True)
            selected: Indices = offsets[places == slot % slots]
            return selected
        # As in DataShards.select_shards, the shards supply equal, consecutive parts of the global batch.
        slots = len(self.data.workers) * self.accumulate
        own = slot - self.data.workers.start * self.accumulate
        parts = []
        for shard in range(own * count // slots, ((own + 1) * count - 1) // slots + 1):
            offsets, places = self._draw(shard, str(step), slots, assigned=False)
            parts.append(offsets[(shard * slots + places) // count == own])
        return np.concatenate(parts)

    def load(self, offsets: Indices, slot: int, step: int) -> list[Any]:
        """Return a batch of one example for each offset, so that a collate function cannot mix them."""
        return [self.data.read(offsets[i : i + 1], slot * _EXAMPLE_SLOTS + i, step) for i in range(len(offsets))]

    def _draw(self, shard: int, key: str, places: int, *, assigned: bool) -> tuple[Indices, Indices]:
        """Return the offsets of a Poisson sample of a shard, and for each a uniform number below ``places``."""
        rng = np.random.default_rng(seed_from_key(f"{self.data.seed}/poisson/{shard}/{key}"))
        size = int(self.data.lengths[shard])
        sample = rng.choice(size, rng.binomial(size, self.compute_rate(shard, assigned=assigned)), replace=False)
        return self._starts[shard] + sample, rng.integers(places, size=len(sample))

    @cached_property
    def _starts(self) -> Indices:
        return np.cumsum(self.data.lengths) - self.data.lengths
