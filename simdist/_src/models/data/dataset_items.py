"""Validation of a user's dataset and its conversion to an indexable sequence."""

from __future__ import annotations

import copy
import dataclasses
import itertools
from collections import OrderedDict, UserDict, deque
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from simdist._src.base.errors import InputError
from simdist._src.models.rng import seed_global_rngs

#: Maximum number of examples read from an iterable dataset unless ``workload.examples`` is set.
MAX_ITERABLE_EXAMPLES = 1_000_000


def as_sequence(dataset: Any, path: str, take: int | None) -> Sequence[Any]:
    """Return a map-style dataset unchanged, or read an iterable dataset into a list.

    Args:
        dataset: The object returned by the user's function.
        path: The function's import path, for messages.
        take: Number of examples to read from an iterable dataset. None reads all, up to :data:`MAX_ITERABLE_EXAMPLES`.

    Raises:
        InputError: If the object is not a dataset or is empty.
    """
    _check_kind(dataset, f"dataset {path!r} returned")
    map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if map_style and not isinstance(dataset, IterableDataset):
        if take is not None:
            raise InputError(
                f"workload.examples: got {take} with dataset {path!r}, which already has a length; expected null, or "
                "an iterable dataset"
            )
        items: Sequence[Any] = dataset
    elif hasattr(dataset, "__iter__"):
        with seed_global_rngs("dataset"):
            # Copy each example, because some datasets reuse one buffer.
            items = [
                copy_example(item)
                for item in itertools.islice(dataset, take if take is not None else MAX_ITERABLE_EXAMPLES + 1)
            ]
        if take is None and len(items) > MAX_ITERABLE_EXAMPLES:
            raise InputError(
                f"dataset {path!r} is iterable and does not end within {MAX_ITERABLE_EXAMPLES:,} examples; expected "
                "workload.examples: "
                "the number of examples to read"
            )
        if take is not None and len(items) < take:
            raise InputError(f"workload.examples: got {take}, but dataset {path!r} ends after {len(items)} examples")
    else:
        raise InputError(
            f"dataset {path!r} returned {type(dataset).__name__}; expected a dataset: with __len__ and __getitem__, "
            "such as torch.utils.data.TensorDataset(inputs, targets), or with __iter__"
        )
    if len(items) == 0:
        raise InputError(f"dataset {path!r} returned an empty dataset; expected examples")
    return items


def limit_iterable(dataset: Any, count: int) -> Any:
    """Limit an iterable dataset, which may be infinite, to ``count`` examples. Map-style datasets are unchanged."""
    if hasattr(dataset, "__iter__") and (isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__")):
        return itertools.islice(dataset, count)
    return dataset


def to_plain_containers(nest: Any) -> Any:
    """Convert nested mappings, such as Hugging Face's ``BatchEncoding``, to dicts that torch's pytree can traverse."""
    if isinstance(nest, Mapping) and type(nest) is not OrderedDict:
        return {key: to_plain_containers(value) for key, value in nest.items()}
    if type(nest) in (list, tuple):
        return type(nest)(to_plain_containers(value) for value in nest)
    return nest


def _check_kind(dataset: Any, returned: str) -> None:
    """Reject objects commonly mistaken for a dataset: a DataLoader, a dict of splits, or a tuple of arrays.

    Raises:
        InputError: If ``dataset`` is such an object. The message explains what to return instead.
    """
    if isinstance(dataset, DataLoader):
        raise InputError(
            f"{returned} a DataLoader, whose batches would each be treated as one example; expected its dataset "
            "(return loader.dataset), with workload.batch and workload.collate replacing the loader's options"
        )
    keys = list(dataset) if isinstance(dataset, Mapping) or hasattr(dataset, "columns") else []
    if keys and keys != list(range(len(keys))):
        kind, first = type(dataset).__name__, keys[0]
        raise InputError(
            f"{returned} a {kind} with {', '.join(map(str, keys[:4]))}; expected one dataset: data[{first!r}] if these "
            "are its splits, or torch.utils.data.TensorDataset(inputs, targets) if they are its columns"
        )
    if isinstance(dataset, (tuple, list)) and 1 < len(dataset) <= 4 and all(map(_has_rows, dataset)):
        rows = {len(column) for column in dataset}
        if len(rows) == 1 and rows.pop() > len(dataset):
            raise InputError(
                f"{returned} {len(dataset)} arrays of {len(dataset[0])} rows; expected a dataset whose examples are "
                "their rows: torch.utils.data.TensorDataset(inputs, targets), with tensors"
            )


def _has_rows(value: Any) -> bool:
    return isinstance(value, (Tensor, np.ndarray)) and value.ndim > 0


def copy_example(item: Any) -> Any:
    """Return a copy of an example's tensors and arrays, and of the containers and records that hold them."""
    if isinstance(item, int | float | str):
        return item
    if isinstance(item, Tensor):
        return item.clone()
    if isinstance(item, np.ndarray):
        return item.copy(order="K")
    if type(item) in (list, tuple, deque):
        return type(item)(map(copy_example, item))
    if isinstance(item, tuple) and hasattr(item, "_make"):
        return item._make(map(copy_example, item))
    if isinstance(item, dict | UserDict):
        copied = copy.copy(item)
        for key, value in item.items():
            copied[key] = copy_example(value)
        return copied
    if isinstance(item, SimpleNamespace) or dataclasses.is_dataclass(type(item)):
        record = copy.copy(item)
        names = vars(item) if isinstance(item, SimpleNamespace) else [x.name for x in dataclasses.fields(item)]
        for name in names:
            object.__setattr__(record, name, copy_example(getattr(item, name)))  # the record may be frozen
        return record
    return item
