"""Valid and invalid user datasets."""

from __future__ import annotations

import itertools
import random
from collections import UserDict
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset

COUNT = 60


class Items(Dataset[Any]):
    def __len__(self) -> int:
        return COUNT

    def __getitem__(self, i: int) -> Any:
        if not 0 <= i < COUNT:
            raise IndexError(i)
        return torch.full((3,), float(i)), i % 2


class Scaled(TensorDataset):
    """Applies a transform in the place that torch's tutorial recommends."""

    def __getitem__(self, i: Any) -> Any:
        x, y = super().__getitem__(i)
        return (x - 30) / 10, y


def scaled() -> Dataset[Any]:
    return Scaled(torch.arange(float(COUNT))[:, None].expand(-1, 3), torch.arange(COUNT) % 2)


def scaled_before() -> Dataset[Any]:
    return TensorDataset((torch.arange(float(COUNT))[:, None].expand(-1, 3) - 30) / 10, torch.arange(COUNT) % 2)


class Jittered(Items):
    """Draws from the global generators of torch, NumPy and random."""

    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return x + torch.rand(3) + np.random.rand() + random.random(), y  # noqa: NPY002 - users do


class RarelyJittered(Items):
    """Draws for one class only."""

    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return (x + torch.rand(3) if i == 7 else x), y


class OwnGenerator(Items):
    def __init__(self) -> None:
        self.generator = torch.Generator().manual_seed(0)

    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return x + torch.rand(3, generator=self.generator), y


class SeldomOwn(Items):
    """Draws from its own generator on every access, which rarely affects the result."""

    def __init__(self, generator: Any) -> None:
        self.transforms = [Scale(), Flip(generator)]

    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        for transform in self.transforms:
            x = transform(x)
        return x, y


class Scale:
    def __call__(self, x: Tensor) -> Tensor:
        return x / 10


class Flip:
    __slots__ = ("generator",)

    def __init__(self, generator: Any) -> None:
        self.generator = generator

    def __call__(self, x: Tensor) -> Tensor:
        if isinstance(self.generator, torch.Generator):
            drawn = float(torch.rand(1, generator=self.generator))
        else:
            drawn = self.generator.random()
        return -x if drawn < 1e-5 else x


def seldom_own() -> list[Dataset[Any]]:
    return [
        SeldomOwn(make(0))
        for make in (np.random.default_rng, np.random.RandomState, random.Random, torch.Generator().manual_seed)
    ]


class Reseeded(Items):
    """One generator, seeded by each example."""

    def __init__(self) -> None:
        self.generator = torch.Generator()

    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return x + torch.rand(3, generator=self.generator.manual_seed(i)), y


class Curriculum(Items):
    """Returns harder examples over time."""

    looks = 0

    def __getitem__(self, i: int) -> Any:
        self.looks += 1
        x, y = super().__getitem__(i)
        return x * (1 if self.looks < 1_000 else 5), y


class Several(Items):
    """Has a batched fast path, which torch's DataLoader uses."""

    def __getitems__(self, index: list[int]) -> list[Any]:
        return [(2 * self[i][0], self[i][1]) for i in index]


class OneBuffer(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        buffer = torch.empty(3)
        for i in range(COUNT):
            yield buffer.fill_(i), i % 2


class Dicts(Items):
    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return {"inputs": x.numpy(), "labels": y, "id": f"item {i}"}


class Nested(Items):
    def __getitem__(self, i: int) -> Any:
        x, y = super().__getitem__(i)
        return (x, {"mask": x > 0}), y


class Ragged(Items):
    def __getitem__(self, i: int) -> Any:
        return torch.zeros(1 + i % 3), i % 2


class RaggedLater(Items):
    """Differs in one example, far from the first ones."""

    def __getitem__(self, i: int) -> Any:
        return torch.zeros(3 + (i == 41)), i % 2


class Breaks(Items):
    def __getitem__(self, i: int) -> Any:
        if i == 41:
            raise OSError("image 41.png is truncated")
        return super().__getitem__(i)


class Doubles(Items):
    def __getitem__(self, i: int) -> Any:
        return np.full(3, float(i)), i % 2


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return (item for item in (Items()[i] for i in range(COUNT)))


class Endless(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return ((torch.rand(3), i % 2) for i in itertools.count())


def generator() -> Iterator[Any]:
    return iter(Stream())


def number() -> int:
    return 3


def empty() -> list[Any]:
    return []


def two() -> list[Any]:
    return [(torch.zeros(3), 0), (torch.zeros(3), 1)]


def padded(items: list[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    """Collate to one length."""
    rows = torch.stack([torch.nn.functional.pad(x, (0, 4 - len(x))) for x, _ in items])
    return rows, torch.tensor([y for _, y in items])


def to_longest(items: list[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    """Collate to the batch's own length."""
    rows = torch.nn.utils.rnn.pad_sequence([x for x, _ in items], batch_first=True)
    return rows, torch.tensor([y for _, y in items])


OWN = np.random.default_rng(0)


def noisy(items: list[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    """Collate with noise from a generator of the module, seldom."""
    x, y = padded(items)
    return x * (1 + (OWN.random() < 1e-5)), y


def masked(items: list[tuple[Tensor, int]]) -> tuple[Tensor, Tensor]:
    """Collate with a mask, as for masked language models."""
    x, y = padded(items)
    return x * torch.bernoulli(torch.full_like(x, 0.5)), y


def encoded(items: list[tuple[Tensor, int]]) -> UserDict[str, Tensor]:
    """Collate as Hugging Face's tokenizers do."""
    x, y = padded(items)
    return UserDict(inputs=x, labels=y)
