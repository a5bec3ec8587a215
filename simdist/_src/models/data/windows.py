"""Batches of fixed-length windows from a corpus: sampled for training, evenly spaced for validation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.models.data.corpus import Corpus
from simdist._src.models.data.index_sampler import IndexSampler, Indices, Sampling
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.token_files import Tokens
from simdist._src.models.data.token_sequence import TokenSequence
from simdist._src.models.partition import Partition

#: Validation batch size. It is fixed so that the validation loss does not depend on the training batch size.
VALIDATION_BATCH = 8

#: By default, validation reads this share of a corpus, within the limits below.
_VALIDATION_SHARE = 1 / 128
_MIN_VALIDATION_TOKENS = 1 << 15
_MAX_VALIDATION_TOKENS = 1 << 21
#: Each batch is a pass of its own, whose overhead dominates for short windows.
_MAX_VALIDATION_BATCHES = 256


def choose_validation_batches(context: int, corpus_length: int = 0) -> int:
    """Return the default number of validation batches, if enough data is held out.

    It depends on neither the model nor the run's length, so all runs on a corpus are validated alike. The size of the
    corpus stands for the size of the runs that are compared on it, and so for the time that they can spare.

    >>> [choose_validation_batches(1024, length) for length in (10**6, 10**8, 10**10)]
    [4, 96, 256]
    """
    tokens = min(max(int(corpus_length * _VALIDATION_SHARE), _MIN_VALIDATION_TOKENS), _MAX_VALIDATION_TOKENS)
    return min(-(-tokens // (VALIDATION_BATCH * context)), _MAX_VALIDATION_BATCHES)


class WindowSampler(IndexSampler):
    """Sampler of token windows from a corpus, in int64 batches of shape [batch, context + 1].

    The corpus stays on the host, where it may be memory-mapped. Only the batches are copied to ``device``.

    Attributes:
        sha256: Hash of the corpus.
        examples: Number of distinct training windows.
        notes: Remarks for the user about how the corpus was loaded.
    """

    def __init__(self, corpus: Corpus, context: int, batch: int, seed: int, device: torch.device) -> None:
        super().__init__(seed, batch, len(corpus.training.tokens), corpus.unit, context + 1)
        self.sha256 = corpus.digest.sha256
        self.notes = corpus.notes
        self.examples = self.length - context
        self._corpus = corpus
        self._device = device

    def start_run(self, slots: range, steps: int, sampling: Sampling) -> None:
        super().start_run(slots, steps, sampling)
        if self._corpus.fetch is not None:
            training = self._corpus.fetch(steps * self.read_per_step + 1)
            self._corpus = replace(self._corpus, training=training)
            # Reading file by file makes a short run the start of a longer one, which has more files.
            self._section_ends = tuple(training.tokens.ends.tolist())

    def batch(self, slot: int, step: int) -> Tensor:
        """Return token windows [batch, context + 1] for ``step``; ``slot`` is the global micro-batch index."""
        return self._read_windows(self._corpus.training.tokens, self.sample(slot, step))

    def split_data(self, partition: Partition, count: int, to_batch: Callable[[Tensor], Any]) -> DataShards:
        """Split the training text into ``count`` disjoint shards by the method ``partition``, such as by file.

        ``to_batch`` converts a tensor of token windows [batch, context + 1] to the model's batch format.
        """
        from simdist._src.models.data.corpus_partition import split_corpus

        return split_corpus(
            self._corpus,
            partition,
            count,
            window=self.window,
            batch=self.batch_size,
            seed=self.seed,
            to_batch=lambda windows: to_batch(self._to_tensor(windows)),
        )

    def validation(self, batches: int | Literal["auto"]) -> list[tuple[Tensor]]:
        """Return ``batches`` validation batches, each a 1-tuple of evenly spaced token windows [8, context + 1].

        Raises:
            InputError: If the validation split has too few distinct windows.
        """
        context = self.window - 1
        held_out = self._corpus.validation.tokens
        available = len(held_out) - context
        if batches == "auto":
            covering = -(-available // (VALIDATION_BATCH * context))
            wanted = choose_validation_batches(context, self.length + len(held_out))
            batches = max(1, min(wanted, covering, available // VALIDATION_BATCH))
        required = batches * VALIDATION_BATCH
        if available < required:
            raise InputError(
                f"got corpus {self._corpus.name!r}, whose validation split of {len(held_out)} tokens has "
                f"{max(0, available)} distinct windows of {context + 1} tokens, with validation_batches {batches} of "
                f"{VALIDATION_BATCH} windows each; expected at least {required} windows: use a larger corpus, a "
                f"smaller context, or validation_batches {max(1, available // VALIDATION_BATCH)}"
            )
        starts = torch.linspace(0, available - 1, required, dtype=torch.float64, device="cpu").long().numpy()
        return [(self._read_windows(held_out, starts[i::batches]),) for i in range(batches)]

    def _read_windows(self, tokens: TokenSequence, starts: Indices) -> Tensor:
        return self._to_tensor(tokens.take(starts[:, None] + np.arange(self.window)))

    def _to_tensor(self, windows: Tokens) -> Tensor:
        tokens = torch.from_numpy(windows.astype(np.int64))
        if self._device.type == "cuda":  # a copy from pageable memory would wait for all earlier kernels
            return tokens.pin_memory().to(self._device, non_blocking=True)
        return tokens.to(self._device)
