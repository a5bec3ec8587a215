"""The distribution of Gaussian privacy noise over workers: the base class and the default, which every scenario needs.

A replica's noise is a weighted sum of standard normal streams, and replicas that share a stream have correlated noise.
If R is its covariance over the replicas, an observer of all gradients faces an effective variance of ``1 / (R^-1)_ii``
for an example on replica i. Every R is scaled so that the smallest of these is 1. The same noise multiplier then gives
the same epsilon, and the distributions differ in whom it holds against and in how much noise survives averaging.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import ClassVar, NamedTuple, TypeAlias

import torch
from torch import Tensor

from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import Registry

#: For each training replica, the weights of the standard normal streams that make up its noise, by stream number.
StreamWeights: TypeAlias = list[dict[int, float]]


class NoisePeers(NamedTuple):
    """The workers that add noise.

    Attributes:
        replicas: Number of training replicas.
        group: Number of workers whose gradients enter one optimizer step.
        list_mixing: Returns the mixing matrices W ``[replicas, replicas]`` of the rounds, in float64.
    """

    replicas: int
    group: int
    list_mixing: Callable[[], Iterable[Tensor]]

    def build_objective(self, unmixed_weight: float) -> Tensor:
        """Return A such that ``Tr(A R)`` is the mean of ``Tr(W R W^T)`` over rounds plus ``unmixed_weight * Tr(R)``."""
        total = torch.zeros(self.replicas, self.replicas, dtype=torch.float64)
        rounds = 0
        for mixing in self.list_mixing():
            total = total + mixing.T @ mixing
            rounds = rounds + 1
        return total / rounds + unmixed_weight * torch.eye(self.replicas, dtype=torch.float64)


class Noise(Settings, ABC):
    """Base class for distributions of the noise over workers."""

    name: str

    #: Whom epsilon holds against. A custom class that sets this asserts that ``(R^-1)_ii <= 1`` for every replica.
    holds_against: ClassVar[str] = ""
    #: Whether only the exact sum over the workers of an optimizer step has the full noise.
    needs_exact_sum: ClassVar[bool] = False

    @abstractmethod
    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        """Return each replica's noise, in units of ``noise_multiplier * clip``.

        Raises:
            InputError: If the distribution does not exist for these replicas.
        """

    def weigh_steps(self) -> tuple[float, ...]:
        """Return the weights of a stream's draws in steps t, t - 1, ... Any but the default rule out an epsilon."""
        return (1.0,)


noises: Registry[type[Noise]] = Registry("noise")


@noises.register("independent")
class IndependentNoise(Noise):
    """Every worker adds the full noise by itself, so it need not trust anyone.

    Paper: arXiv 1607.00133.

    Checked against: The covariance of drawn noise (``tests/training/parallelism/privacy/test_noise.py``).
    """

    name: str = "independent"
    holds_against: ClassVar[str] = "anyone who sees all messages, including the other workers"

    def weigh_streams(self, peers: NoisePeers) -> StreamWeights:
        return [{replica: 1.0} for replica in range(peers.replicas)]
