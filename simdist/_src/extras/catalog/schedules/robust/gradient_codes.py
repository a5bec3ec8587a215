"""Gradient codes (Tandon et al., arXiv 1612.03301): redundant sums from which any n - s workers give the total."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection

import torch
from torch import Tensor

from simdist._src.worker.program.random import normal


class GradientCode(ABC):
    """Base class for codes in which each of n workers sends one linear combination of s + 1 of the n chunk gradients.

    Args:
        workers: n, which is also the number of chunks.
        stragglers: s, the number of workers whose results may be missing.
    """

    def __init__(self, workers: int, stragglers: int) -> None:
        assert 0 <= stragglers < workers
        self.workers, self.stragglers = workers, stragglers

    @abstractmethod
    def encode(self, worker: int) -> dict[int, float]:
        """Return the coefficient of each chunk in the result of ``worker``."""

    @abstractmethod
    def can_decode(self, survivors: Collection[int]) -> bool:
        """Return whether the results of these workers determine the sum of all chunks."""

    @abstractmethod
    def decode(self, survivors: Collection[int]) -> dict[int, float]:
        """Return the coefficients that combine the survivors' results into the sum of all chunks, in worker order."""


class FractionalRepetition(GradientCode):
    """Groups of s + 1 consecutive workers all send the plain sum of the group's chunks; s + 1 must divide n.

    One result per group is enough, and the decoded sum is bitwise independent of who sent it.
    """

    def encode(self, worker: int) -> dict[int, float]:
        size = self.stragglers + 1
        return dict.fromkeys(range(worker - worker % size, worker - worker % size + size), 1.0)

    def can_decode(self, survivors: Collection[int]) -> bool:
        return len(self.decode(survivors)) * (self.stragglers + 1) == self.workers

    def decode(self, survivors: Collection[int]) -> dict[int, float]:
        one_per_group = {worker // (self.stragglers + 1): worker for worker in sorted(survivors)}
        return dict.fromkeys(one_per_group.values(), 1.0)


class CyclicRepetition(GradientCode):
    """Worker i combines chunks i to i + s (modulo n), with the paper's random construction.

    The rows of the coding matrix lie in the null space of a Gaussian s x n matrix whose rows sum to zero. Any n - s of
    them span that space, which contains the vector of ones. The matrix does not depend on the run's seed.
    """

    def __init__(self, workers: int, stragglers: int) -> None:
        super().__init__(workers, stragglers)
        checks = normal((stragglers, workers), 0, "gradient_code")
        checks = checks - checks.mean(-1, keepdim=True)
        self._matrix: Tensor = torch.eye(workers, dtype=torch.float64)
        for worker in range(workers):
            others = self._list_chunks(worker)[1:]
            self._matrix[worker, others] = torch.linalg.solve(checks[:, others], -checks[:, worker])
        # Coefficients of at most 1 keep the results within the range of narrow wire formats.
        self._matrix /= self._matrix.abs().amax(-1, keepdim=True)

    def _list_chunks(self, worker: int) -> list[int]:
        return [(worker + offset) % self.workers for offset in range(self.stragglers + 1)]

    def encode(self, worker: int) -> dict[int, float]:
        return {chunk: float(self._matrix[worker, chunk]) for chunk in self._list_chunks(worker)}

    def can_decode(self, survivors: Collection[int]) -> bool:
        return len(survivors) >= self.workers - self.stragglers

    def decode(self, survivors: Collection[int]) -> dict[int, float]:
        # The solution of least norm amplifies rounding errors least. The rank is known, so no threshold is needed.
        rows, rank = sorted(survivors), self.workers - self.stragglers
        left, values, right = torch.linalg.svd(self._matrix[rows], full_matrices=False)
        weights = left[:, :rank] @ (right[:rank].sum(-1) / values[:rank])
        return dict(zip(rows, weights.tolist(), strict=True))
