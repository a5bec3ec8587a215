"""What users return as their dataset, as something with a length and items; what is none, and what to write instead."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, IterableDataset

from simdist.errors import InputError
from simdist.workloads.rng import keyed

#: examples that an iterable dataset may have without being asked; endless ones must say how many to take
MOST = 1_000_000


def items_of(dataset: Any, path: str, take: int | None) -> Sequence[Any]:
    """Return something with a length and items.

    Args:
        dataset: what the user's function returned.
        path: its name, for messages.
        take: how many examples of an iterable dataset are taken; None: all, at most :data:`MOST`.

    Raises:
        InputError: when it is no dataset, or is empty.
    """
    _check_kind(dataset, f"dataset {path!r} returned")
    map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if map_style and not isinstance(dataset, IterableDataset):
        if take is not None:
            raise InputError(
                f"workload.examples: got {take} with dataset {path!r}, which has a length of its own; expected null, "
                "or an iterable dataset"
            )
        found: Sequence[Any] = dataset
    elif hasattr(dataset, "__iter__"):
        with keyed("dataset"):
            # some fill one buffer anew for each example
            found = [_copied(item) for item in itertools.islice(dataset, take if take is not None else MOST + 1)]
        if take is None and len(found) > MOST:
            raise InputError(
                f"dataset {path!r} is iterable and does not end within {MOST:,} examples; expected "
                "workload.examples: how many are to be taken"
            )
        if take is not None and len(found) < take:
            raise InputError(f"workload.examples: got {take}, but dataset {path!r} ends after {len(found)} examples")
    else:
        raise InputError(
            f"dataset {path!r} returned {type(dataset).__name__}; expected a dataset: with __len__ and __getitem__, "
            "such as torch.utils.data.TensorDataset(inputs, targets), or with __iter__"
        )
    if len(found) == 0:
        raise InputError(f"dataset {path!r} returned an empty dataset; expected examples")
    return found


def beginning(dataset: Any, count: int) -> Any:
    """Return a dataset of which no more than that many examples are wanted; an iterable one may never end."""
    if hasattr(dataset, "__iter__") and (isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__")):
        return itertools.islice(dataset, count)
    return dataset


def plain(nest: Any) -> Any:
    """Return a nest whose mappings are dicts, which torch looks into: Hugging Face's ``BatchEncoding`` is none."""
    if isinstance(nest, Mapping) and type(nest) is not OrderedDict:
        return {key: plain(value) for key, value in nest.items()}
    if type(nest) in (list, tuple):
        return type(nest)(plain(value) for value in nest)
    return nest


def _check_kind(dataset: Any, returned: str) -> None:
    """Refuse what has a length and items, but not those that are meant.

    Raises:
        InputError: with what to return instead.
    """
    if isinstance(dataset, DataLoader):
        raise InputError(
            f"{returned} a DataLoader, each of whose batches would be taken for one example; expected its dataset "
            "(return loader.dataset), with workload.batch and workload.collate for what the loader does"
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


def _copied(item: Any) -> Any:
    def copied(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return leaf.clone()
        return leaf.copy() if isinstance(leaf, np.ndarray) else leaf

    return tree_map(copied, item)
