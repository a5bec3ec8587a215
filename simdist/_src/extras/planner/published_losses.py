"""Published final losses of training methods, each beside that of data-parallel AdamW on the same number of tokens.

Losses compare only within one entry, and none is interpolated. Results with a single replica are omitted, because they
do not show what distributing costs. The sources are:

- Charles et al., "Scaling Laws for DiLoCo" (arXiv 2503.09799), Tables 3 to 5, read in a text conversion of the paper.
- Douillard et al., "Streaming DiLoCo with overlapping communication" (arXiv 2501.18512), Tables 1, 2, 5 and 6,
  likewise.
- Thérien et al., "MuLoCo" (arXiv 2505.23725), not read in the paper: losses and interval are from the authors' project
  page and summary (bentherien/muloco-1, 33cc333), and token budgets from their code (facebookresearch/MuLoCo, 475bbf4).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class PublishedLoss:
    """One published comparison of a method with data-parallel AdamW.

    Attributes:
        optimizer: the registered name of the method's (inner) optimizer.
        schedule: the registered name of its schedule.
        parameters: the model size as the source labels it.
        tokens: the training tokens of both runs.
        replicas: None if the method's loss does not depend on their number.
        interval: steps between synchronizations.
        loss: the method's final evaluation loss.
        baseline_loss: that of data-parallel AdamW.
        decimals: the number of decimals that the source gives.
        conditions: the dataset, and what else distinguishes the experiment.
    """

    optimizer: str
    schedule: str
    parameters: float
    tokens: float
    replicas: int | None
    interval: int
    loss: float
    baseline_loss: float
    decimals: int
    conditions: str
    source: str


@dataclass(frozen=True)
class _Table:
    """A source's table, with one column for each model size or token budget.

    Attributes:
        losses: rows by (optimizer, schedule, replicas, interval); None where the source has no result.
    """

    source: str
    conditions: str
    decimals: int
    parameters: Sequence[float]
    tokens: Sequence[float]
    baseline: Sequence[float]
    losses: Mapping[tuple[str, str, int | None, int], Sequence[float | None]]

    def __iter__(self) -> Iterator[PublishedLoss]:
        about = self.decimals, self.conditions, self.source
        for (optimizer, schedule, replicas, interval), row in self.losses.items():
            for size, tokens, loss, baseline in zip(self.parameters, self.tokens, row, self.baseline, strict=True):
                if loss is not None:
                    yield PublishedLoss(optimizer, schedule, size, tokens, replicas, interval, loss, baseline, *about)


_TABLES = (
    _Table(
        "arXiv 2503.09799, Tables 4 and 5",
        "C4",
        decimals=3,
        parameters=(35e6, 90e6, 180e6, 335e6, 550e6, 1.3e9, 2.4e9, 4e9, 10e9),
        # Table 3 prints 70M for the first budget, but the text gives 20 tokens per parameter for all.
        tokens=(0.7e9, 1.8e9, 3.6e9, 6.6e9, 11e9, 26e9, 48e9, 80e9, 200e9),
        baseline=(3.485, 3.167, 2.950, 2.784, 2.653, 2.460, 2.326, 2.224, 2.090),
        losses={
            ("adamw", "diloco", 2, 30): (3.508, 3.182, 2.957, 2.788, 2.657, 2.464, 2.323, 2.220, 2.086),
            ("adamw", "diloco", 4, 30): (3.554, 3.213, 2.981, 2.808, 2.673, 2.472, 2.332, 2.230, 2.096),
            ("adamw", "diloco", 8, 30): (3.621, 3.265, 3.019, 2.841, 2.698, 2.493, 2.351, None, None),
        },
    ),
    _Table(
        "arXiv 2501.18512, Tables 5 and 6",
        "C4, FP4, 3 layers per fragment",
        decimals=2,
        parameters=(35e6, 100e6, 200e6, 300e6, 500e6, 1e9, 4e9),
        tokens=(0.7e9, 1.5e9, 3.5e9, 6e9, 11e9, 25e9, 83e9),
        baseline=(3.51, 3.19, 2.97, 2.80, 2.67, 2.49, 2.25),
        losses={
            ("adamw", "streaming_diloco", 2, 30): (3.53, 3.21, 2.98, 2.81, 2.67, 2.48, None),
            ("adamw", "streaming_diloco", 4, 30): (3.60, 3.25, 3.02, 2.84, 2.70, 2.50, None),
            ("adamw", "streaming_diloco", 2, 100): (3.56, 3.22, 3.00, 2.83, 2.69, 2.50, 2.26),
            ("adamw", "streaming_diloco", 4, 100): (3.64, 3.29, 3.05, 2.87, 2.73, 2.53, None),
        },
    ),
    _Table(
        "arXiv 2501.18512, Table 1",
        "Dolma, FP4, 3 layers per fragment",
        decimals=2,
        parameters=(1e9, 1e9, 1e9),
        tokens=(25e9, 100e9, 250e9),
        baseline=(2.67, 2.52, 2.45),
        losses={("adamw", "streaming_diloco", 2, 100): (2.66, 2.51, 2.45)},
    ),
    _Table(
        "arXiv 2505.23725, project page",
        "no compression stated",
        decimals=3,
        parameters=(150e6, 416e6, 914e6, 1.76e9, 3.1e9, 15e9),
        tokens=(3e9, 8.16e9, 18.12e9, 35.23e9, 61.4e9, 304.6e9),
        baseline=(3.158, 2.682, 2.440, 2.266, 2.145, 1.887),
        losses={
            ("muon", "every_step", None, 1): (3.124, 2.641, 2.402, 2.246, 2.128, 1.864),
            ("adamw", "diloco", 16, 30): (3.326, 2.808, 2.522, 2.348, 2.215, 1.906),
            ("muon", "muloco", 16, 30): (3.222, 2.713, 2.448, 2.291, 2.165, 1.917),
        },
    ),
)
PUBLISHED_LOSSES = tuple(entry for table in _TABLES for entry in table)
#: Other (optimizer, schedule) pairs that select a method of the tables.
_SYNONYMS = {("muon", "diloco"): ("muon", "muloco")}


def find_published_loss(
    optimizer: str, schedule: str, parameters: float, replicas: int, interval: int
) -> PublishedLoss | None:
    """Return the nearest published comparison of a method, or None if none is known.

    The distance is the sum of the absolute log ratios of size, replicas and interval. Of equally near entries, the one
    least favorable to the method is returned.
    """

    def measure_distance(entry: PublishedLoss) -> tuple[float, float]:
        ratios = entry.parameters / parameters, (entry.replicas or replicas) / replicas, entry.interval / interval
        return sum(abs(math.log(ratio)) for ratio in ratios), entry.baseline_loss / entry.loss

    method = _SYNONYMS.get((optimizer, schedule), (optimizer, schedule))
    entries = (entry for entry in PUBLISHED_LOSSES if (entry.optimizer, entry.schedule) == method)
    return min(entries, key=measure_distance, default=None)
