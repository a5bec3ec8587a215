"""Deterministic batching of a user's dataset, with seeded per-example randomness.

A map-style dataset is indexed each time an example is sampled, as by a DataLoader, so transforms take effect. An
iterable dataset is read once, in order. A plain ``TensorDataset`` (not a subclass) takes a fast path that indexes its
tensors directly.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map
from torch.utils.data import TensorDataset, default_collate

from simdist._src.base.errors import InputError, RunError, SimdistError
from simdist._src.models.data.dataset_items import as_sequence, copy_example, to_plain_containers
from simdist._src.models.data.index_sampler import IndexSampler, Indices
from simdist._src.models.data.padding import is_tokenized
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.split import hash_tensors, review_coverage, split_indices
from simdist._src.models.partition import Partition
from simdist._src.models.rng import seed_global_rngs
from simdist._src.models.user_rng_check import UserGenerators

#: Number of examples checked for determinism, twice before the run and then one per step.
_NUM_CHECKED = 64

Collate = Callable[[list[Any]], Any]


class DatasetBatches:
    """A user's dataset with a fixed training/validation split, which yields collated batches.

    Args:
        dataset: The object returned by the user's function.
        path: The function's import path, for messages.
        take: Number of examples to read from an iterable dataset. None reads all, up to one million.
        collate: Function that turns a list of examples into a batch.
        dtype: The dtype to which floating-point tensors are cast.
        token_collate: Replaces ``default_collate`` if the examples have ``input_ids``.

    Attributes:
        examples: Number of training examples.
        notes: Messages for the user.
        may_vary: Whether batches can differ in shape.

    Raises:
        InputError: If the object is not a dataset, is too small, or returns nondeterministic examples.
    """

    def __init__(
        self,
        dataset: Any,
        path: str,
        *,
        seed: int,
        batch: int,
        take: int | None,
        collate: Collate,
        dtype: torch.dtype,
        device: torch.device,
        validation_fraction: float,
        validation_batches: int,
        token_collate: Collate | None = None,
    ) -> None:
        self._path, self._seed, self._batch, self._collate = path, seed, batch, collate
        self._has_user_collate = collate is not default_collate
        self._dtype, self._device = dtype, device
        self._cast: set[torch.dtype] = set()
        #: Exception type for dataset failures: InputError during setup, RunError afterwards.
        self._error: type[SimdistError] = InputError
        self._tensors = dataset.tensors if type(dataset) is TensorDataset and collate is default_collate else None
        self._items = as_sequence(dataset, path, take)
        with seed_global_rngs("dataset/kind"):
            if token_collate is not None and collate is default_collate and is_tokenized(self._item(0)):
                self._collate = token_collate
        self._training, validation = split_indices(len(self._items), validation_fraction, validation_batches)
        self.examples = len(self._training)
        self.sampler = IndexSampler(seed, batch, self.examples)
        #: Whether loading an example has been seen to draw random numbers.
        self._draws = False
        self._generators = UserGenerators()
        #: Initial hashes of the checked examples, and the last step in which one was rechecked.
        self._initial_hashes: dict[int, bytes] = {}
        self._last_checked_step = 0
        if self._tensors is None:
            self._check_deterministic()
        self.may_vary = self._collate is not default_collate
        self.batch(0, 1)  # fail now if the examples do not collate
        self.validation = [
            self._batch_of(index.tolist(), [f"validation/{number}/{i}" for i in range(len(index))])
            for number, index in enumerate(validation)
        ]
        self._error = RunError
        casts = ", ".join(sorted(str(source).removeprefix("torch.") for source in self._cast))
        dtype_name = str(dtype).removeprefix("torch.")
        self.notes = review_coverage(self.examples, validation_batches) if validation_fraction == 1 else ()
        if casts:
            self.notes += (f"dataset {path!r} returns {casts}, which is cast to the run's {dtype_name}",)

    def _move_and_cast(self, x: Tensor) -> Tensor:
        if not x.is_floating_point():
            return x.to(self._device)
        if x.dtype not in (self._dtype, torch.float32):  # float32 is the default, so casting it needs no note
            self._cast.add(x.dtype)
        return x.to(self._device, self._dtype)

    def batch(self, slot: int, step: int) -> Any:
        """Return batch number ``slot`` (one per worker and micro-batch) of ``step``.

        Raises:
            RunError: If the dataset raises, uses its own random generator or returns changed examples.
        """
        return self._load_training_batch(self.sampler.sample(slot, step), slot, step)

    def split_data(self, partition: Partition, count: int, target: str | None) -> DataShards:
        """Divide the training examples into ``count`` shards. ``target`` is the key of their label, if known."""
        from simdist._src.models.data.dataset_partition import split_dataset

        return split_dataset(
            self._items,
            self._training.numpy(),
            partition,
            count,
            batch=self._batch,
            seed=self._seed,
            load=self._load_training_batch,
            target=target,
        )

    def _load_training_batch(self, drawn: Indices, slot: int, step: int) -> Any:
        self._recheck_example(step)
        first, index = slot * self._batch, self._training.numpy()[drawn]
        keys = [f"{self._seed}/example/{step}/{first + i}" for i in range(len(index))]
        return self._batch_of(index.tolist(), keys)

    def sha256(self) -> str:
        """Return the SHA-256 of all examples, loaded with a fixed random seed.

        Raises:
            InputError: If an example cannot be collated with the others.
        """
        if self._tensors is not None:
            return hash_tensors(self._tensors)
        digest = hashlib.sha256()
        form = None
        with seed_global_rngs("dataset/sha256"):
            for i in range(len(self._items)):
                item = self._item(i)
                digest.update(_serialize(item))
                if self._collate is default_collate:
                    item_form = _form(self._collate_items([item]))
                    if form is None:
                        form = item_form
                    elif form != item_form:
                        raise InputError(
                            f"dataset {self._path!r}: example {i} does not stack with the first one: got "
                            f"{_describe_form(item_form)}, expected {_describe_form(form)}; make all examples the "
                            "same size, or set workload.collate"
                        )
        return digest.hexdigest()

    def _batch_of(self, index: Sequence[int], keys: Sequence[str]) -> Any:
        if self._tensors is not None:
            indices = torch.tensor(index)
            return tree_map(self._move_and_cast, tuple(tensor[indices] for tensor in self._tensors))
        before = self._generators.states()
        batch = self._load_and_collate(index, keys)
        after = self._generators.states()
        if after != before:
            # A generator that is reseeded for each example ends in the same state again, which is allowed.
            self._load_and_collate(index, keys)
            if self._generators.states() != after:
                raise self._nondeterminism_error(
                    "the dataset or its collate function draws from its own random generator"
                )
        return tree_map(lambda x: self._move_and_cast(x) if isinstance(x, Tensor) else x, batch)

    def _load_and_collate(self, index: Sequence[int], keys: Sequence[str]) -> Any:
        """Load and collate the examples at ``index``, seeding the global RNGs from each one's string in ``keys``."""
        items: list[Any] = []
        if not self._draws:
            # Most datasets draw no random numbers. Seeding once per batch confirms that faster than once per example.
            with seed_global_rngs(keys[0], watched=True) as rng_usage:
                items = [self._item(i) for i in index]
            self._draws = rng_usage.used
        if self._draws:
            items = []
            for i, key in zip(index, keys, strict=True):
                with seed_global_rngs(key):
                    items.append(self._item(i))
        with seed_global_rngs(keys[0]):
            return self._collate_items(items)

    def _item(self, i: int) -> Any:
        try:
            # Prefer __getitems__, as DataLoader does.
            getitems = getattr(self._items, "__getitems__", None)
            return self._items[i] if getitems is None else getitems([i])[0]
        except Exception as error:  # user code may raise anything
            raise self._error(f"dataset {self._path!r}[{i}] raised {type(error).__name__}: {error}") from error

    def _collate_items(self, items: list[Any]) -> Any:
        try:
            # Examples are often views of the dataset, and a custom function may change them in place.
            batch = self._collate([copy_example(item) for item in items] if self._has_user_collate else items)
        except Exception as error:  # from user code, or from torch for ragged examples
            raise self._error(
                f"dataset {self._path!r} returned examples that do not collate: {type(error).__name__}: {error}; "
                "expected tensors of equal shape (or numbers, in tuples or dicts), or a custom function in "
                "workload.collate"
            ) from error
        batch = to_plain_containers(batch)
        if isinstance(batch, list):
            batch = tuple(batch)
        if not any(isinstance(x, Tensor) for x in tree_flatten(batch)[0]):
            returned = f"returned {type(items[0]).__name__}"
            if self._collate is not default_collate:
                returned = f"with workload.collate returned {type(batch).__name__}"
            raise self._error(f"dataset {self._path!r} {returned}; expected tensors, or tuples or dicts of tensors")
        return batch

    def _check_deterministic(self) -> None:
        """Check that examples and batches depend only on their seeds, by loading them twice in different orders."""
        count = len(self._items)
        sample = sorted({i * (count - 1) // (_NUM_CHECKED - 1) for i in range(_NUM_CHECKED)})
        first = {i: self._hash_example(i) for i in sample}
        if changed := [i for i in reversed(sample) if self._hash_example(i) != first[i]]:
            raise self._nondeterminism_error(f"example {changed[-1]} differs between two loads with the same seed")
        self._initial_hashes = first
        # Search for generators only now, after lazily created ones exist.
        self._generators = UserGenerators(self._items, self._collate)
        if self._collate is default_collate:
            return
        starts = range(0, len(sample) - self._batch + 1, self._batch)
        groups = [sample[start : start + self._batch] for start in starts] or [(sample * self._batch)[: self._batch]]
        batches = [_serialize(self._batch_of(group, self._check_keys(group))) for group in groups]
        for group, seen in reversed([*zip(groups, batches, strict=True)]):
            if _serialize(self._batch_of(group, self._check_keys(group))) != seen:
                raise self._nondeterminism_error("the collated batch differs between two loads with the same seed")

    def _recheck_example(self, step: int) -> None:
        """Reload one example per step and check that it has not changed since the start of the run."""
        if step == self._last_checked_step or not self._initial_hashes:
            return
        self._last_checked_step = step
        i = [*self._initial_hashes][step % len(self._initial_hashes)]
        if self._hash_example(i) != self._initial_hashes[i]:
            raise self._nondeterminism_error(f"example {i} changed between the start of the run and step {step}")

    def _nondeterminism_error(self, what: str) -> SimdistError:
        """Return the error for a dataset whose examples depend on hidden state."""
        return self._error(
            f"dataset {self._path!r}: {what}; expected a dataset without its own generator or state, which draws only "
            "from the global generators of torch, NumPy or random (simdist seeds them for each example)"
        )

    def _hash_example(self, i: int) -> bytes:
        with seed_global_rngs(self._check_keys([i])[0]):
            return hashlib.sha256(_serialize(self._item(i))).digest()

    def _check_keys(self, index: Sequence[int]) -> list[str]:
        return [f"dataset/check/{i}" for i in index]


def _serialize(nest: Any) -> bytes:
    """Serialize a nested example or batch to bytes."""
    leaves, spec = tree_flatten(to_plain_containers(nest))
    return b"".join([str(spec).encode(), *map(_serialize_leaf, leaves)])


def _form(batch: Any) -> tuple[Any, ...]:
    """Return the structure, shapes and dtypes of a batch."""
    leaves, spec = tree_flatten(batch)
    shapes = tuple((tuple(x.shape), x.dtype) for x in leaves if isinstance(x, Tensor))
    return (str(spec), *shapes)


def _describe_form(form: tuple[Any, ...]) -> str:
    return ", ".join(f"{list(shape)} {str(dtype).removeprefix('torch.')}" for shape, dtype in form[1:])


def _serialize_leaf(leaf: Any) -> bytes:
    """Serialize one leaf of an example to bytes, including its dtype and shape."""
    if not isinstance(leaf, Tensor):
        try:
            leaf = torch.as_tensor(leaf)
        except TypeError, ValueError, RuntimeError:  # for example a string or a PIL image
            pixels = leaf.tobytes() if hasattr(leaf, "tobytes") else b""
            return re.sub(r" at 0x[0-9a-f]+", "", repr(leaf)).encode() + bytes(pixels)
    if leaf.is_meta:  # a plan's batch
        return f"{leaf.dtype}{tuple(leaf.shape)}".encode()
    flat = leaf.detach().cpu().contiguous()
    raw: bytes = flat.reshape(-1).view(torch.uint8).numpy().tobytes()
    return f"{flat.dtype}{tuple(flat.shape)}".encode() + raw
