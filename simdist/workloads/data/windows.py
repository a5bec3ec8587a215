"""Batches of fixed-length windows from a corpus: random for training, evenly spaced for validation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.workloads.data.corpus import Corpus
from simdist.workloads.data.shards import DataShards
from simdist.workloads.data.token_files import Tokens
from simdist.workloads.partition import Partition
from simdist.workloads.rng import sample_indices

#: Validation batch size. It is fixed so that the validation loss does not depend on the training batch size.
VALIDATION_BATCH = 8


class WindowSampler:
    """Sampler of token windows from a corpus, in int64 batches of shape [batch, context + 1].

    The corpus stays on the host, where it may be memory-mapped. Only the batches are copied to ``device``.

    Attributes:
        sha256: Hash of the corpus.
        examples: Number of distinct training windows.
        notes: Remarks for the user about how the corpus was loaded.
    """

    def __init__(self, corpus: Corpus, context: int, batch: int, seed: int, device: torch.device) -> None:
        self.sha256 = corpus.sha256
        self.notes = corpus.notes
        self.examples = len(corpus.training) - context
        self._corpus = corpus
        self._window = np.arange(context + 1)
        self._batch = batch
        self._seed = seed
        self._device = device

    def batch(self, slot: int, step: int) -> Tensor:
        """Return random token windows [batch, context + 1] for ``step``; ``slot`` is the global micro-batch index."""
        starts = sample_indices(self._seed, "batch", step, slot * self._batch, self._batch, self.examples)
        return self._read_windows(self._corpus.training, starts)

    def split_data(self, partition: Partition, count: int, to_batch: Callable[[Tensor], Any]) -> DataShards:
        """Split the training text into ``count`` disjoint shards by the method ``partition``, such as by file.

        ``to_batch`` converts a tensor of token windows [batch, context + 1] to the model's batch format.
        """
        from simdist.workloads.data.corpus_partition import split_corpus

        return split_corpus(
            self._corpus,
            partition,
            count,
            window=len(self._window),
            batch=self._batch,
            seed=self._seed,
            to_batch=lambda windows: to_batch(self._to_tensor(windows)),
        )

    def validation(self, batches: int) -> list[tuple[Tensor]]:
        """Return ``batches`` validation batches, each a 1-tuple of evenly spaced token windows [8, context + 1].

        Raises:
            InputError: If the validation split has too few distinct windows.
        """
        context = len(self._window) - 1
        required = batches * VALIDATION_BATCH
        held_out = self._corpus.validation
        available = len(held_out) - context
        if available < required:
            raise InputError(
                f"got corpus {self._corpus.name!r}, whose validation split of {len(held_out)} tokens has "
                f"{max(0, available)} distinct windows of {context + 1} tokens, with validation_batches {batches} of "
                f"{VALIDATION_BATCH} windows each; expected at least {required} windows: use a larger corpus, a "
                f"smaller context, or validation_batches {max(1, available // VALIDATION_BATCH)}"
            )
        starts = torch.linspace(0, available - 1, required, dtype=torch.float64).long()
        return [(self._read_windows(held_out, starts[i::batches]),) for i in range(batches)]

    def _read_windows(self, tokens: Tensor, starts: Tensor) -> Tensor:
        return self._to_tensor(tokens.numpy()[starts.numpy()[:, None] + self._window])

    def _to_tensor(self, windows: Tokens) -> Tensor:
        return torch.from_numpy(windows.astype(np.int64)).to(self._device)
