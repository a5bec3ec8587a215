"""The settings of a language model's training that follow from its number of parameters."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_count, parse_count
from simdist._src.models.decoder import Decoder
from simdist._src.training.schedules import LearningRate

#: The least and the most parameters. One pass over FineWeb's sample trains the largest model.
SIZE_RANGE = (3e4, 1e9)
#: The tokens per parameter, as in the Orth-Dion paper (arXiv 2605.16341), whose batch follows too.
TOKENS_PER_PARAMETER = 10
_PAPER_TOKENS = 3.2e9
_PAPER_BATCH = 2**19
#: The steps are a multiple of this, so that a run can end with a synchronization.
_STEP_MULTIPLE = 20


def _list_models(tied: bool) -> Iterator[Decoder]:
    """Yield byte-level decoders of up to a million parameters, and then those of GPT-2's tokens."""
    for heads in range(2, 13):
        width = 16 * heads
        yield Decoder(
            width=width,
            depth=2,
            heads=heads,
            hidden=8 * width // 3,
            vocabulary=256,
            context=64,
            qk_norm=True,
            tied=tied,
            corpus="torch",
            validation_batches=32,
        )
    for heads in range(1, 28):
        width = 64 * heads
        yield Decoder(
            width=width,
            depth=heads,
            heads=heads,
            hidden=64 * round(8 * heads / 3),
            vocabulary=50304,  # a multiple of 128 gives the fastest matmuls
            context=1024,
            qk_norm=True,
            tied=tied,
            corpus="fineweb",
        )


@dataclass(frozen=True)
class Recipe:
    """A decoder of a given size, with the batch, length and starting learning rates that follow from that size.

    Up to a million parameters, the model reads PyTorch's sources as bytes on a CPU. A larger one reads FineWeb on a
    GPU, and has one block and one head for each 64 of its width. A run has 10 tokens per parameter. Its batch is a
    power of two that grows with the square root of the tokens, through the 524,288 for 3.2B of arXiv 2605.16341.

    Attributes:
        model: the model and its data. :meth:`build_workload` sets its batch.
        sequences: the global batch.
        steps: the length of a run.
    """

    model: Decoder
    sequences: int
    steps: int

    @classmethod
    def for_size(cls, parameters: float | str, *, tied: bool = True) -> Recipe:
        """Return the recipe whose model is nearest in size.

        Args:
            parameters: from 30k to 1B, as a number or a string such as ``"124M"``.
            tied: whether the head shares the embedding.

        Raises:
            InputError: if the size is invalid or out of that range.
        """
        try:
            wanted = parse_count(parameters)
        except ValueError as error:
            raise InputError(f"size: {error}") from None
        if not SIZE_RANGE[0] <= wanted <= SIZE_RANGE[1]:
            raise InputError(
                f"size: got {parameters!r}; expected {' to '.join(map(format_count, SIZE_RANGE))} parameters"
            )
        model = min(_list_models(tied), key=lambda model: abs(math.log(model.size().parameters / wanted)))
        tokens = TOKENS_PER_PARAMETER * model.size().parameters
        batch = 2 ** math.floor(math.log2(_PAPER_BATCH * math.sqrt(tokens / _PAPER_TOKENS)))
        return cls(model, batch // model.context, _STEP_MULTIPLE * round(tokens / batch / _STEP_MULTIPLE))

    @property
    def size(self) -> str:
        """The model's number of parameters, such as ``124M``."""
        return format_count(self.model.size().parameters)

    @property
    def device(self) -> Literal["cpu", "cuda"]:
        """The ``engine.device`` that a run of this size needs."""
        return "cuda" if self.model.corpus == "fineweb" else "cpu"

    @property
    def lr_schedule(self) -> LearningRate:
        """A warmup over 5% of the steps and a linear decay over the last 20%, so that token budgets share steps."""
        return LearningRate(warmup=self.steps // 20, shape="linear", decay_fraction=0.2)

    @property
    def rates(self) -> Mapping[str, float]:
        """The learning rates at which tuning starts, by optimizer. They are rules of thumb, and not tuned values.

        Those of ``muon`` and ``orth_dion`` are for the ``spectral`` scale, under which they carry over between widths.
        """
        return {"adamw": float(f"{0.01 * math.sqrt(64 / self.model.width):.2g}"), "muon": 0.02, "orth_dion": 0.02}

    def build_workload(self, workers: int) -> Decoder:
        """Return the model with each worker's share of the batch. Raise InputError if the shares would be unequal."""
        if self.sequences % workers:
            raise InputError(f"got {workers} workers for a batch of {self.sequences} sequences; expected a divisor")
        return self.model.model_copy(update={"batch": self.sequences // workers})

    def __str__(self) -> str:
        batch = self.sequences * self.model.context
        return (
            f"{self.size} parameters, {self.steps:,} steps of {batch:,} tokens of {self.model.corpus}, on {self.device}"
        )
