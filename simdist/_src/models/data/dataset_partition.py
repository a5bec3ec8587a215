"""Division of a dataset into data shards, with its labels or sources found in the usual places."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence, Sized
from functools import cache
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from simdist._src.base.errors import InputError
from simdist._src.models.data.index_sampler import Indices
from simdist._src.models.data.shard_assignment import assign_items, encode_groups
from simdist._src.models.data.shards import DataShards, Groups
from simdist._src.models.partition import DOCUMENT_FIELDS, FILE_FIELDS, LABEL_FIELDS, SOURCE_FIELDS, Partition
from simdist._src.models.rng import seed_global_rngs

#: The last element of a tuple comes last, because reading it loads every example.
_LABELS: tuple[str | int, ...] = (*LABEL_FIELDS, -1)
_SEARCHED: dict[str, Sequence[str | int]] = {
    "file": (*FILE_FIELDS, *SOURCE_FIELDS),
    "document": DOCUMENT_FIELDS,
    "source": (*SOURCE_FIELDS, *_LABELS),
}


def split_dataset(
    dataset: Any,
    training: Indices,
    partition: Partition,
    count: int,
    *,
    batch: int,
    seed: int,
    load: Callable[[Indices, int, int], Any],
    target: str | None = None,
) -> DataShards:
    """Divide the training examples of a map-style dataset into ``count`` shards.

    Args:
        training: The indices of the training examples.
        batch: Number of examples per batch.
        load: Maps (indices into ``training``, slot, step) to a batch.
        target: Key of the target in dict examples, if the user named one.

    Raises:
        InputError: If the dataset lacks the labels or sources that ``partition`` needs, or is too small.
    """
    label_fields: Sequence[str | int] = (*([] if target is None else [target]), *_LABELS, *SOURCE_FIELDS)
    searched = _SEARCHED.get(partition.name, label_fields)
    if partition.field is not None:
        searched = (partition.field, *(_LABELS if partition.field in ("label", "labels") else ()))
    find = cache(lambda: _find_groups(dataset, training, searched))
    groups = None if partition.name == "iid" and partition.field is None else find()
    if groups is None and (partition.field is not None or partition.name not in ("iid", "document")):
        first = _load_example(dataset, 0)
        parts = list(first) if isinstance(first, Mapping) else range(len(first) if isinstance(first, tuple) else 0)
        raise InputError(
            f"workload.partition: got {partition.name}, but the dataset has no {' or '.join(map(repr, searched[:2]))} "
            "with one integer or string per example; expected workload.partition.field: an attribute of the dataset, "
            f"or a key or position in its examples ({', '.join(map(str, parts)) or 'none'}); or partition: iid"
        )
    weights = np.ones(len(training), np.int64)
    owners, notes = assign_items(partition, count, seed, weights, None if partition.name == "iid" else groups)
    order = np.argsort(owners, kind="stable")
    return DataShards(
        lengths=np.bincount(owners, minlength=count),
        unit="examples",
        window=1,
        batch_size=batch,
        seed=seed,
        read=lambda offsets, slot, step: load(order[offsets], slot, step),
        owners=owners,
        weights=weights,
        find_groups=lambda: find() or (None if partition.field else _find_groups(dataset, training, label_fields)),
        notes=notes,
    )


def _find_groups(dataset: Any, training: Indices, fields: Sequence[str | int]) -> Groups | None:
    """Return the training examples' values of the first field that is a class or a name."""
    for field in fields:
        values = _read_column(dataset, field)
        if values is not None:
            return encode_groups(
                "label" if field in (-1, *LABEL_FIELDS[:5]) else str(field), (values[i] for i in training)
            )
    return None


def _read_column(dataset: Any, field: str | int) -> Sequence[Hashable] | None:
    """Return one value per example, without loading the examples where possible; None if there is no such field."""
    if isinstance(field, str):
        for name in (field, f"{field}s"):
            column = getattr(dataset, name, None)
            if isinstance(column, Sized) and not isinstance(column, str | Mapping) and len(column) == len(dataset):
                return _to_labels(column)
        if field in (getattr(dataset, "column_names", None) or ()):  # Hugging Face datasets
            return _to_labels(dataset.with_format(None)[field])
    if type(dataset) is Subset:
        values = _read_column(dataset.dataset, field)
        return None if values is None else [values[int(i)] for i in dataset.indices]
    if type(dataset) is ConcatDataset:
        parts = [_read_column(part, field) for part in dataset.datasets]
        if None not in parts:
            return [value for part in parts for value in part or ()]
        if field == "source":
            return [part for part, size in enumerate(np.diff([0, *dataset.cumulative_sizes])) for _ in range(size)]
        return None
    probed = len(dataset) if type(dataset) is list else 1  # other datasets may be slow to load
    if all(_to_label(_look_up(_load_example(dataset, i, seeded=i > 0), field)) is None for i in range(probed)):
        return None
    if type(dataset) is TensorDataset:
        return _to_labels(_look_up(dataset.tensors, field))
    with seed_global_rngs("dataset/labels"):
        return _to_labels([_look_up(_load_example(dataset, i, seeded=True), field) for i in range(len(dataset))])


def _load_example(dataset: Any, index: int, seeded: bool = False) -> Any:
    if not seeded:
        with seed_global_rngs("dataset/labels"):
            return _load_example(dataset, index, seeded=True)
    try:
        example = dataset[index]
    except Exception as error:  # user code may raise anything
        raise InputError(f"workload.dataset: example {index} raised {type(error).__name__}: {error}") from error
    return tuple(example) if isinstance(example, list) else example


def _look_up(example: Any, field: str | int) -> Any:
    if isinstance(example, tuple) and isinstance(field, int):
        return example[field] if -len(example) <= field < len(example) else None
    if isinstance(example, Mapping) and field in example:
        return example[field]
    for part in str(field).split("."):
        example = example.get(part) if isinstance(example, Mapping) else getattr(example, part, None)
    return example


def _to_labels(column: Any) -> list[Hashable] | None:
    if isinstance(column, Tensor | np.ndarray) and column.ndim == 1:
        column = column.tolist()
    labels = []
    for value in column:
        labels.append(_to_label(value))
        if labels[-1] is None and value is not None:
            return None
    return labels


def _to_label(value: Any) -> Hashable:
    """Return a value as a class or a name, or None if it is neither, such as a regression target or a sequence."""
    if isinstance(value, Tensor | np.ndarray | np.generic):
        value = value.tolist() if value.ndim <= 1 else None
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    elif isinstance(value, list) and value.count(1) == 1 and value.count(0) == len(value) - 1:
        value = value.index(1)
    if isinstance(value, float):
        return int(value) if value.is_integer() else None
    return value if isinstance(value, int | str) else None
