"""Deterministic training/validation splits, and batch sampling from in-memory tensors."""

from __future__ import annotations

import hashlib
import math

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from simdist._src.base.errors import InputError
from simdist._src.models.data.index_sampler import IndexSampler, Indices
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.windows import VALIDATION_BATCH
from simdist._src.models.partition import Partition
from simdist._src.worker.program.random import stream


def split_indices(
    count: int, validation_fraction: float, validation_batches: int, most: int = VALIDATION_BATCH
) -> tuple[Tensor, list[Tensor]]:
    """Return the indices of the training examples and of each validation batch.

    The split does not depend on the run's seed, batch size or worker count, so validation losses are comparable across
    runs. Validation batches have ``most`` examples. If fewer than ``validation_batches`` are full, they also share the
    remaining examples, since some models fail on a last batch of one. A ``validation_fraction`` of 0 gives no
    validation batches. A fraction of 1, meant for validation-only datasets, puts every example in both splits.

    Raises:
        InputError: If a nonzero ``validation_fraction`` holds out no example.
    """
    order = torch.randperm(count, generator=stream(0, "split"))
    if validation_fraction == 0:
        return order, []
    held_out = int(count * validation_fraction)
    if held_out == 0:
        raise InputError(
            f"got {count} examples, of which validation_fraction {validation_fraction:g} holds out none; expected at "
            f"least one: use {math.ceil(1 / validation_fraction)} examples or more, or a larger validation_fraction"
        )
    size = min(most, held_out)
    batches = min(validation_batches, held_out // size)
    training = order[held_out:] if held_out < count else order
    if not batches:
        return training, []
    return training, list(order[: min(held_out, validation_batches * most)].tensor_split(batches))


def review_coverage(held_out: int, validation_batches: int) -> tuple[str, ...]:
    """Return a note if :func:`split_indices` leaves some of the ``held_out`` examples out of validation."""
    if (used := validation_batches * VALIDATION_BATCH) >= held_out:
        return ()
    needed = math.ceil(held_out / VALIDATION_BATCH)
    return (f"validation uses {used} of {held_out} examples; workload.validation_batches={needed} covers all",)


class TensorBatches:
    """In-memory dataset of tensors indexed along dimension 0, with a fixed training/validation split.

    Floating-point tensors are cast to ``dtype``.

    Attributes:
        sha256: Hash of all examples before the cast.
        examples: Number of training examples.
        sampler: The order of the examples. A task that has it as its ``sampler`` follows ``workload.sampling``.
        validation: Fixed validation batches; see :func:`split_indices`.
    """

    def __init__(
        self,
        tensors: tuple[Tensor, ...],
        validation_fraction: float,
        validation_batches: int,
        batch: int,
        seed: int,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        training, validation = split_indices(len(tensors[0]), validation_fraction, validation_batches)
        # The losses of these batches have equal weights, so they must have one size.
        size = min([VALIDATION_BATCH, *map(len, validation)])
        validation = list(torch.cat(validation).split(size))[: len(validation)] if validation else []
        self.sha256 = hash_tensors(tensors)
        self.examples = len(training)
        ready = tuple(tensor.to(dtype) if tensor.is_floating_point() else tensor for tensor in tensors)
        self._training = tuple(tensor[training].to(device) for tensor in ready)
        self._seed = seed
        self._batch = batch
        self._device = device
        self.sampler = IndexSampler(seed, batch, self.examples)
        self.validation = [tuple(tensor[index].to(device) for tensor in ready) for index in validation]

    def batch(self, slot: int, step: int) -> tuple[Tensor, ...]:
        """Return batch number ``slot`` (one per worker and micro-batch) of ``step``, by default with replacement."""
        index = torch.from_numpy(self.sampler.sample(slot, step))
        return tuple(tensor[index.to(self._device)] for tensor in self._training)

    def split_data(self, partition: Partition, count: int) -> DataShards:
        """Divide the training examples into ``count`` shards. The last tensor holds the labels."""
        from simdist._src.models.data.dataset_partition import split_dataset

        def load(index: Indices, slot: int, step: int) -> tuple[Tensor, ...]:
            return tuple(tensor[torch.from_numpy(index).to(self._device)] for tensor in self._training)

        dataset, training = TensorDataset(*self._training), np.arange(self.examples)
        return split_dataset(dataset, training, partition, count, batch=self._batch, seed=self._seed, load=load)


def hash_tensors(tensors: tuple[Tensor, ...]) -> str:
    """Return the SHA-256 of the tensors' dtypes, shapes and bytes."""
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
        digest.update(tensor.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()
