"""Disjoint shards of the training data, and sampling from them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from simdist._src.models.data.index_sampler import Indices, shuffle
from simdist._src.models.rng import sample_indices

#: Number of labels or sources that a run folder lists. The others are summed.
_MAX_RECORDED_GROUPS = 100
_MAX_INT64 = 2**63 - 1


class Groups(NamedTuple):
    """The label or source of each item, where an item is an example, a document or a block of text.

    Attributes:
        by: Where the groups come from, such as ``label`` or ``folder``.
        names: The name of each group.
        codes: Each item's index into ``names``, [items].
    """

    by: str
    names: Sequence[str]
    codes: Indices


@dataclass(frozen=True, eq=False)
class DataShards:
    """The training data as the concatenation of disjoint shards.

    Attributes:
        lengths: Length of each shard in ``unit``, [shards].
        unit: ``examples``, ``bytes`` or ``tokens``.
        window: Length of one example in ``unit``.
        batch_size: Number of examples per batch.
        seed: The run's seed, which determines the sampling.
        read: Maps (the examples' offsets in the concatenation, slot, step) to a batch.
        owners: The shard of each item, [items].
        weights: The length of each item, [items].
        find_groups: Returns the items' labels or sources, or None if they have none. It may read all the data.
        notes: Messages for the user.
        workers: The workers that train, which excludes parameter servers.
        shuffles: Whether the workers read each shard in shuffled passes.
    """

    lengths: Indices
    unit: str
    window: int
    batch_size: int
    seed: int
    read: Callable[[Indices, int, int], Any]
    owners: Indices
    weights: Indices
    find_groups: Callable[[], Groups | None]
    notes: tuple[str, ...] = ()
    workers: range = range(1)
    shuffles: bool = False

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of distinct examples (for text, windows) in each shard."""
        return tuple((self.lengths - self.window + 1).tolist())

    def sample(self, shard: int | Indices, slot: int, step: int) -> Any:
        """Return batch ``slot`` of ``step``, sampled with replacement from one shard, or from one per example."""
        draws = sample_indices(self.seed, "batch", step, slot * self.batch_size, self.batch_size, _MAX_INT64).numpy()
        starts = np.cumsum(self.lengths) - self.lengths
        return self.read(starts[shard] + draws % (self.lengths[shard] - self.window + 1), slot, step)

    def sample_own(self, slot: int, slots_per_worker: int, step: int) -> Any:
        """Return batch ``slot`` of ``step`` from the shards that its worker holds."""
        shards = self.select_shards(slot, slots_per_worker, step)
        if not self.shuffles:
            return self.sample(shards, slot, step)
        count = len(self.lengths)
        first, total = self._locate(slot, slots_per_worker)
        cycle, turn = divmod(step - 1, count)

        def count_before(units: int) -> int:
            return units // count * turn + min(units % count, turn)

        # In `count` steps, each shard supplies `total` examples: one for each of the units that select_shards assigns
        # to it. They are numbered by step, and then by position.
        offsets = []
        for shard, index, size in np.stack(np.unique(shards, return_index=True, return_counts=True), 1).tolist():
            earlier = cycle * total + count_before((shard + 1) * total) - count_before(shard * total)
            position = earlier + ((first + index) * count + turn - shard * total) // count
            own = shuffle(f"{self.seed}/batch/{shard}", (int(self.lengths[shard]),), self.window, position, size)
            offsets.append(self.lengths[:shard].sum() + own)
        return self.read(np.concatenate(offsets), slot, step)

    def select_shards(self, slot: int, slots_per_worker: int, step: int) -> Indices:
        """Return the shard of each example in batch ``slot``, [batch].

        The shards supply equal, consecutive parts of the step's global batch, so the examples do not depend on the
        mesh. A position that straddles several parts takes them in turn, or at random if sampling is with replacement.
        """
        count, size = len(self.lengths), self.batch_size
        first, total = self._locate(slot, slots_per_worker)
        units = np.arange(first, first + size) * count
        if self.shuffles:
            units += (step - 1) % count
        else:
            units += sample_indices(self.seed, "data_shard", step, first, size, count).numpy()
        shards: Indices = units // total
        return shards

    def _locate(self, slot: int, slots_per_worker: int) -> tuple[int, int]:
        """Return the position of the first example of batch ``slot`` in the global batch, and the size of that."""
        total = len(self.workers) * slots_per_worker * self.batch_size
        first = (slot - self.workers.start * slots_per_worker) * self.batch_size
        assert 0 <= first < total, f"slot {slot} belongs to a worker that holds no data"
        return first, total

    def describe(self) -> dict[str, Any]:
        """Return who holds what, as JSON data (:class:`simdist._src.runs.storage.schemas.DataPartition`)."""
        count, workers = len(self.lengths), self.workers
        by, names, shares = None, list[str](), np.zeros((count, 0))
        if (groups := self.find_groups()) is not None:
            by, (names, shares) = groups.by, self._measure_shares(groups)
        return {
            "unit": self.unit,
            "by": by,
            "groups": names,
            "shards": [
                {
                    "first_worker": workers[shard * len(workers) // count],
                    "last_worker": workers[((shard + 1) * len(workers) - 1) // count],
                    "size": int(self.lengths[shard]),
                    "shares": shares[shard].round(6).tolist(),
                }
                for shard in range(count)
            ],
            "sha256": hashlib.sha256(np.stack([self.owners, self.weights]).astype("<i8").tobytes()).hexdigest(),
        }

    def _measure_shares(self, groups: Groups) -> tuple[list[str], npt.NDArray[np.float64]]:
        """Return the names of the largest groups and the fraction of each shard that they make up, [shards, names]."""
        totals = np.bincount(groups.codes, self.weights, len(groups.names))
        listed = np.sort(np.argsort(-totals, kind="stable")[: min(_MAX_RECORDED_GROUPS, np.count_nonzero(totals))])
        columns = np.full(len(totals), len(listed))
        columns[listed] = np.arange(len(listed))
        amounts = np.zeros((len(self.lengths), len(listed) + 1))
        np.add.at(amounts, (self.owners, columns[groups.codes]), self.weights)
        return [groups.names[code] for code in listed], amounts[:, :-1] / amounts.sum(1, keepdims=True)
