"""Assignment of items (examples, documents or blocks of text) to data shards.

The random numbers come from ``numpy.random.RandomState``, whose streams do not change between NumPy versions.
"""

from __future__ import annotations

import hashlib
import heapq
import unicodedata
from collections.abc import Hashable, Iterable

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.shards import Groups
from simdist._src.models.partition import Partition

#: Examples that a Dirichlet shard is topped up to; Flower's ``DirichletPartitioner`` requires as many by default.
MIN_EXAMPLES = 10
#: Number of items that are placed one by one to even out the shards. Any others are dealt in turn, which is faster.
_BALANCED_ITEMS = 50_000


def encode_groups(by: str, values: Iterable[Hashable]) -> Groups:
    """Number the distinct values in sorted order: numbers first, then text. None is a group of its own.

    Strings that differ only in Unicode form are one value, which is named by its first spelling.
    """
    seen: dict[Hashable, int] = {}
    spellings: dict[str, str] = {}
    values = (spellings.setdefault(unicodedata.normalize("NFC", x), x) if isinstance(x, str) else x for x in values)
    codes = np.fromiter((seen.setdefault(value, len(seen)) for value in values), np.int64)
    ordered = sorted(seen, key=lambda x: (0, x, "") if isinstance(x, int | float) else (1, 0, str(x)))
    ranks = np.argsort([seen[value] for value in ordered])
    return Groups(by, ["(none)" if value is None else str(value) for value in ordered], ranks[codes])


def assign_items(
    partition: Partition, count: int, seed: int, weights: Indices, groups: Groups | None, window: int = 1
) -> tuple[Indices, tuple[str, ...]]:
    """Return the shard of each item, [items], and messages for the user.

    Args:
        count: Number of shards.
        seed: The run's seed.
        weights: The length of each item, [items].
        groups: What ``dirichlet`` divides and the other partitions keep whole, or None to place items one by one.
        window: Length of one example, which every shard must reach.

    Raises:
        InputError: If the data cannot fill all shards.
    """
    key = hashlib.sha256(f"{seed if partition.seed is None else partition.seed}/partition".encode()).digest()
    rng = np.random.RandomState(np.frombuffer(key, "<u4"))
    if groups is None:
        _check_enough(partition, len(weights), "documents or examples", count)
        owners = _deal(weights, count, rng)
    elif partition.name == "dirichlet":
        assert partition.alpha is not None
        _check_enough(partition, len(weights), "documents or examples", count)
        if not np.ptp(groups.codes):
            raise InputError(
                f"workload.partition: got dirichlet over {groups.by!r}, which is {groups.names[groups.codes[0]]!r} "
                "for all training data; expected workload.partition.field with two or more values, or partition: "
                "document or iid"
            )
        owners = _draw_dirichlet(weights, groups.codes, count, partition.alpha, rng)
        if filled := _top_up(owners, weights, groups.codes, count, window + MIN_EXAMPLES - 1):
            note = (
                f"workload.partition: alpha {partition.alpha:g} left {filled} of {count} data shards with fewer "
                f"than {MIN_EXAMPLES} examples, so they were topped up from the largest shards"
            )
            return owners, (note,)
    else:
        _, codes = np.unique(groups.codes, return_inverse=True)
        _check_enough(partition, int(codes.max()) + 1, f"values of {groups.by!r}", count)
        owners = _deal(np.bincount(codes, weights).astype(np.int64), count, rng)[codes]
    return owners, ()


def _check_enough(partition: Partition, found: int, what: str, count: int) -> None:
    if found < count:
        other = "" if partition.name in ("iid", "dirichlet") else ", or partition: dirichlet or iid"
        raise InputError(
            f"workload.partition: got {partition.name} with {count} data shards, but the training data has only "
            f"{found} {what}, so a shard would be empty; expected fewer replicas, workload.partition.shards: {found} "
            f"so that replicas share data{other}"
        )


def _deal(weights: Indices, count: int, rng: np.random.RandomState) -> Indices:
    """Assign the items in random order, each to the shard that holds the least so far."""
    order, owners = rng.permutation(len(weights)), np.zeros(len(weights), np.int64)
    dealt, balanced = order[:-_BALANCED_ITEMS], order[-_BALANCED_ITEMS:]
    owners[dealt] = np.arange(len(dealt)) % count
    loads = sorted(zip(np.bincount(owners[dealt], weights[dealt], count).tolist(), range(count), strict=True))
    for item, weight in zip(balanced.tolist(), weights[balanced].tolist(), strict=True):
        load, shard = loads[0]
        owners[item] = shard
        heapq.heapreplace(loads, (load + weight, shard))
    return owners


def _draw_dirichlet(weights: Indices, codes: Indices, count: int, alpha: float, rng: np.random.RandomState) -> Indices:
    """Cut each group's shuffled items in proportions drawn from Dir(alpha), as Flower's partitioner does."""
    order, owners = rng.permutation(len(weights)), np.zeros(len(weights), np.int64)
    order = order[np.argsort(codes[order], kind="stable")]
    for items in np.split(order, np.flatnonzero(np.diff(codes[order])) + 1):
        # Gamma(a) = Gamma(a + 1) U^(1/a), in logarithms because it underflows for small a.
        logits = np.log(rng.standard_gamma(alpha + 1, count)) - rng.standard_exponential(count) / alpha
        cuts, ends = np.cumsum(np.exp(logits - logits.max())), np.cumsum(weights[items])
        # Rounding at a random point keeps small groups from favoring some shards.
        points = ends - weights[items] * rng.random_sample()
        owners[items] = np.searchsorted(cuts[:-1] / cuts[-1] * ends[-1], points)
    return owners


def _top_up(owners: Indices, weights: Indices, codes: Indices, count: int, minimum: int) -> int:
    """Move items to the shards that hold less than ``minimum``, in place, and return the number of such shards."""
    loads = np.bincount(owners, weights, count)
    minimum = min(minimum, int(loads.sum()) // count)
    small = np.flatnonzero(loads < minimum)
    for shard in small:
        for donor in np.argsort(-loads, kind="stable"):
            if loads[shard] >= minimum or loads[donor] <= minimum:
                break
            items = np.flatnonzero(owners == donor)
            # Take from the donor's main group first, so that the small shard is as skewed as the others.
            items = items[np.argsort(-np.bincount(codes[items])[codes[items]], kind="stable")]
            totals = np.cumsum(weights[items])
            needed = (totals - weights[items] < minimum - loads[shard]) & (totals <= loads[donor] - minimum)
            owners[items[needed]] = shard
            loads[[shard, donor]] += np.array([1, -1]) * weights[items[needed]].sum()
    return len(small)
