"""A user's dataset as it is meant to be used: item by item, collated, with whatever its items draw keyed.

Map-style datasets (a length and items) are asked for each example when it is drawn, as a DataLoader would, so that
transforms count. Iterable ones are read once, in order. A plain ``TensorDataset``, and nothing derived from it, is
indexed as the tensors that it holds: those are its items.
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

from simdist.errors import InputError, RunError, SimdistError
from simdist.workloads.data.dataset_items import items_of, plain
from simdist.workloads.data.split import hash_tensors, split
from simdist.workloads.rng import keyed, places
from simdist.workloads.user_rng_check import OwnGenerators

#: examples that are looked at twice before the run, and again in its steps
_LOOKED_AT = 64

Collate = Callable[[list[Any]], Any]


class Data:
    """A dataset, split once and for all; batches are nests of tensors as its collation makes them.

    Args:
        dataset: what the user's function returned.
        path: its name, for messages.
        take: how many examples of an iterable dataset are taken; None: all, a million at most.
        collate: from a list of examples to a batch.
        dtype: of the run, to which floating-point tensors are brought.

    Attributes:
        examples: how many there are to train on.
        notes: lines for the user.

    Raises:
        InputError: when it is no dataset, is empty, too small, or has items that change from one look to the next.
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
    ) -> None:
        self._path, self._seed, self._batch, self._collate, self._ready = path, seed, batch, collate, self._brought
        self._dtype, self._device = dtype, device
        self._cast: set[torch.dtype] = set()
        #: what a failing dataset is: bad input before the run, a failed run later
        self._error: type[SimdistError] = InputError
        self._tensors = dataset.tensors if type(dataset) is TensorDataset and collate is default_collate else None
        self._items = items_of(dataset, path, take)
        self._training, validation = split(len(self._items), validation_fraction, validation_batches)
        self.examples = len(self._training)
        #: whether items are known to draw random numbers
        self._draws = False
        self._own = OwnGenerators()
        #: some examples as they were at first, and the last step in which one was looked at
        self._first: dict[int, bytes] = {}
        self._looked = 0
        if self._tensors is None:
            self._check_repeats()
        self._form: tuple[Any, ...] | None = None
        self._form = _form(self.batch(0, 1))
        self.validation = [
            self._batch_of(index.tolist(), [f"validation/{number}/{i}" for i in range(len(index))])
            for number, index in enumerate(validation)
        ]
        self._error = RunError
        casts = ", ".join(sorted(str(one).removeprefix("torch.") for one in self._cast))
        wanted = str(dtype).removeprefix("torch.")
        self.notes = (f"dataset {path!r} gives {casts}, which is brought to the run's {wanted}",) if casts else ()

    def _brought(self, x: Tensor) -> Tensor:
        if not x.is_floating_point():
            return x.to(self._device)
        if x.dtype not in (self._dtype, torch.float32):  # torch's own default format is no choice of anybody's
            self._cast.add(x.dtype)
        return x.to(self._device, self._dtype)

    def batch(self, slot: int, step: int) -> Any:
        """Return the examples of a slot of a step, drawn with replacement by their place among all of the step.

        Raises:
            RunError: when its tensors have other shapes than those of the first batch, or the dataset fails, draws from
                a generator of its own, or gives other examples than at first.
        """
        self._look_again(step)
        first = slot * self._batch
        index = self._training[places(self._seed, "batch", step, first, self._batch, self.examples)]
        keys = [f"{self._seed}/example/{step}/{first + i}" for i in range(self._batch)]
        found = self._batch_of(index.tolist(), keys)
        if self._form is not None and (form := _form(found)) != self._form:
            raise self._error(
                f"dataset {self._path!r} gave a batch of {_words(form)} for slot {slot} of step {step}, where the "
                f"first one had {_words(self._form)}; expected batches of equal shapes, as every worker sends and "
                "computes as much: pad or cut examples to one size in the dataset or in workload.collate"
            )
        return found

    def sha256(self) -> str:
        """Return the hash of all examples, as the dataset gives them with random numbers from one fixed key.

        Raises:
            InputError: naming an example that does not collate with the others.
        """
        if self._tensors is not None:
            return hash_tensors(self._tensors)
        digest = hashlib.sha256()
        form = None
        with keyed("dataset/sha256"):
            for i in range(len(self._items)):
                item = self._item(i)
                digest.update(_whole(item))
                if self._collate is default_collate:
                    own = _form(self._collated([item]))
                    if form is None:
                        form = own
                    elif form != own:
                        raise InputError(
                            f"dataset {self._path!r}: example {i} does not stack with the first one: got "
                            f"{_words(own)}, expected {_words(form)}; make examples of one size, or write "
                            "workload.collate"
                        )
        return digest.hexdigest()

    def _batch_of(self, index: Sequence[int], keys: Sequence[str]) -> Any:
        if self._tensors is not None:
            places = torch.tensor(index)
            return tree_map(self._ready, tuple(tensor[places] for tensor in self._tensors))
        before = self._own.states()
        found = self._made(index, keys)
        after = self._own.states()
        if after != before:
            # one that is seeded anew for each example ends where it did; others go on
            self._made(index, keys)
            if self._own.states() != after:
                raise self._changing("it or its collation draws from a generator of its own")
        return tree_map(lambda x: self._ready(x) if isinstance(x, Tensor) else x, found)

    def _made(self, index: Sequence[int], keys: Sequence[str]) -> Any:
        """Return the collation of some examples, each drawn with its own key."""
        items: list[Any] = []
        if not self._draws:
            # most datasets draw nothing, and one key for all examples says so sooner than one for each
            with keyed(keys[0], watched=True) as drawing:
                items = [self._item(i) for i in index]
            self._draws = drawing.used
        if self._draws:
            items = []
            for i, key in zip(index, keys, strict=True):
                with keyed(key):
                    items.append(self._item(i))
        with keyed(keys[0]):
            return self._collated(items)

    def _item(self, i: int) -> Any:
        try:
            # as torch's DataLoader does
            several = getattr(self._items, "__getitems__", None)
            return self._items[i] if several is None else several([i])[0]
        except Exception as error:  # whatever a user's dataset raises
            raise self._error(f"dataset {self._path!r}[{i}] raised {type(error).__name__}: {error}") from error

    def _collated(self, items: list[Any]) -> Any:
        try:
            found = self._collate(items)
        except Exception as error:  # whatever a user's function raises, and torch's for ragged items
            raise self._error(
                f"dataset {self._path!r} gave examples that do not collate: {type(error).__name__}: {error}; expected "
                "tensors of equal shape (or numbers, in tuples or dicts), or a function of yours as workload.collate"
            ) from error
        found = plain(found)
        if isinstance(found, list):
            found = tuple(found)
        if not any(isinstance(x, Tensor) for x in tree_flatten(found)[0]):
            gave = f"gave {type(items[0]).__name__}"
            if self._collate is not default_collate:
                gave = f"with workload.collate gave {type(found).__name__}"
            raise self._error(f"dataset {self._path!r} {gave}; expected tensors, or tuples or dicts of tensors")
        return found

    def _check_repeats(self) -> None:
        """Look at examples and batches of them twice, in another order: they must depend on nothing but their keys."""
        count = len(self._items)
        sample = sorted({i * (count - 1) // (_LOOKED_AT - 1) for i in range(_LOOKED_AT)})
        first = {i: self._look(i) for i in sample}
        if other := [i for i in reversed(sample) if self._look(i) != first[i]]:
            raise self._changing(f"example {other[-1]} differs between two looks with the same random numbers")
        self._first = first
        # by now all generators are there that are made when they are first needed
        self._own = OwnGenerators(self._items, self._collate)
        if self._collate is default_collate:
            return
        groups = [sample[start : start + self._batch] for start in range(0, len(sample), self._batch)]
        whole = [group for group in groups if len(group) == self._batch] or [(sample * self._batch)[: self._batch]]
        batches = [_whole(self._batch_of(group, self._check_keys(group))) for group in whole]
        for group, seen in reversed([*zip(whole, batches, strict=True)]):
            if _whole(self._batch_of(group, self._check_keys(group))) != seen:
                raise self._changing("its collation differs between two looks with the same random numbers")

    def _look_again(self, step: int) -> None:
        """Hold an example against what it was at first, another one in each step."""
        if step == self._looked or not self._first:
            return
        self._looked = step
        i = [*self._first][step % len(self._first)]
        if self._look(i) != self._first[i]:
            raise self._changing(f"example {i} is another one in step {step} than it was at first")

    def _changing(self, what: str) -> SimdistError:
        """Return the error about data that depend on more than the place of an example in the run."""
        return self._error(
            f"dataset {self._path!r}: {what}; expected draws from torch's, NumPy's or random's global functions (which "
            "are keyed for each example), and no generator or state of the dataset's own"
        )

    def _look(self, i: int) -> bytes:
        with keyed(self._check_keys([i])[0]):
            return hashlib.sha256(_whole(self._item(i))).digest()

    def _check_keys(self, index: Sequence[int]) -> list[str]:
        return [f"dataset/check/{i}" for i in index]


def _whole(nest: Any) -> bytes:
    """Return a nest as bytes."""
    leaves, spec = tree_flatten(plain(nest))
    return b"".join([str(spec).encode(), *map(_bytes, leaves)])


def _form(batch: Any) -> tuple[Any, ...]:
    """Return what all batches have in common: structure, shapes, number formats."""
    leaves, spec = tree_flatten(batch)
    shapes = tuple((tuple(x.shape), x.dtype) for x in leaves if isinstance(x, Tensor))
    return (str(spec), *shapes)


def _words(form: tuple[Any, ...]) -> str:
    return ", ".join(f"{list(shape)} {str(dtype).removeprefix('torch.')}" for shape, dtype in form[1:])


def _bytes(leaf: Any) -> bytes:
    """Return a leaf of an example as bytes, with its form."""
    if not isinstance(leaf, Tensor):
        try:
            leaf = torch.as_tensor(leaf)
        except (TypeError, ValueError, RuntimeError):  # a text or a picture, say
            pixels = leaf.tobytes() if hasattr(leaf, "tobytes") else b""
            return re.sub(r" at 0x[0-9a-f]+", "", repr(leaf)).encode() + bytes(pixels)
    flat = leaf.detach().cpu().contiguous()
    raw: bytes = flat.reshape(-1).view(torch.uint8).numpy().tobytes()
    return f"{flat.dtype}{tuple(flat.shape)}".encode() + raw
