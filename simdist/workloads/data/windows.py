"""Windows of a text: training batches drawn by place, and fixed ones of the held-out part."""

from __future__ import annotations

import torch
from torch import Tensor

from simdist.errors import InputError
from simdist.workloads.data.corpus import Corpus
from simdist.workloads.rng import places

#: windows in each validation batch, whatever the training batch: what is judged must not depend on how one trains
VALIDATION_BATCH = 8


class Windows:
    """Sequences of ``context + 1`` tokens of a corpus, in batches of ``batch``: int64 [batch, context + 1].

    Attributes:
        sha256: of the text.
        examples: how many different windows there are to train on.
        notes: of the corpus.
    """

    def __init__(self, corpus: Corpus, context: int, batch: int, seed: int, device: torch.device) -> None:
        self.sha256, self.notes = corpus.sha256, corpus.notes
        self.examples = len(corpus.training) - context
        self._corpus = corpus
        self._training = corpus.training.to(device)
        self._held_out = corpus.validation.to(device)
        self._window = torch.arange(context + 1, device=device)
        self._batch, self._seed, self._device = batch, seed, device

    def batch(self, slot: int, step: int) -> Tensor:
        """Return the windows of a slot of a step, drawn with replacement by their place among all of the step."""
        starts = places(self._seed, "batch", step, slot * self._batch, self._batch, self.examples)
        return self._training[starts.to(self._device)[:, None] + self._window].long()

    def validation(self, batches: int) -> list[tuple[Tensor]]:
        """Return evenly spaced windows of the held-out part; the first few batches alone also span the whole of it.

        Raises:
            InputError: where there are not as many different windows.
        """
        context, wanted = len(self._window) - 1, batches * VALIDATION_BATCH
        there = len(self._held_out) - context
        if there < wanted:
            raise InputError(
                f"got corpus {self._corpus.name!r}, whose validation part of {len(self._held_out)} tokens has "
                f"{max(0, there)} different windows of {context + 1}, with validation_batches {batches} of "
                f"{VALIDATION_BATCH} windows each; expected as many windows: use a larger text, a smaller context, or "
                f"validation_batches {max(1, there // VALIDATION_BATCH)}"
            )
        starts = torch.linspace(0, there - 1, wanted, dtype=torch.float64).long().to(self._device)
        return [(self._held_out[starts[i::batches, None] + self._window].long(),) for i in range(batches)]
