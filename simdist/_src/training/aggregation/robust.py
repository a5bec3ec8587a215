"""Base classes for robust aggregation: optional worker momentum, and the number of faulty ranks to tolerate."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Fraction, NonNegativeInt
from simdist._src.training.aggregation.aggregation import Aggregation, AggregationResult, ReductionContexts, Tensors
from simdist._src.training.aggregation.compression import PLAIN_SGD
from simdist._src.training.aggregation.context import ReductionContext


class RobustState(NamedTuple):
    """Robust aggregation state for one gradient; unused tensors are empty.

    Attributes:
        momentum: moving average of this worker's gradients.
        last: the previous step's aggregate.
    """

    momentum: Tensor
    last: Tensor


class RobustAggregator(Aggregation):
    """Base class for aggregation methods that tolerate corrupted gradients from a few ranks.

    Faulty ranks submit corrupted gradients but run the aggregation itself correctly.

    Attributes:
        beta: decay rate of each worker's momentum, ``m <- beta m + (1 - beta) gradient``, which is aggregated instead
            of the gradient. Averaging over steps exposes attacks that hide in one step's noise (arXiv 2012.10333). 0
            disables momentum; with any other value, disable the optimizer's own.
    """

    beta: Fraction = 0.0

    #: Whether the method starts from the previous step's aggregate.
    follows: ClassVar[bool] = False
    local_fields: ClassVar[tuple[str, ...]] = ("momentum",)

    @property
    def keeps_last(self) -> bool:
        """Whether the previous step's aggregate is kept: :attr:`follows`, unless that depends on the settings."""
        return self.follows

    def count_tolerated(self, members: int) -> int | None:
        """Return how many of ``members`` ranks may be faulty under these settings, or None if there is no bound."""
        return None

    def init(self, link: ReductionContext, x: Tensor) -> RobustState:
        empty = x.flatten(-link.dims).narrow(-1, 0, 0)
        # The aggregate is identical on all ranks, so a cohort stores only one copy.
        last = link.worker.ops.alike(x.new_zeros(link.shape)) if self.keeps_last else empty
        return RobustState(x.clone() if self.beta else empty, last)

    async def combine(
        self, gradients: Tensors, states: Mapping[str, Any], links: ReductionContexts
    ) -> AggregationResult:
        momenta = {name: state.momentum for name, state in states.items()}
        if self.beta:
            momenta = {name: self.beta * momenta[name] + (1 - self.beta) * x for name, x in gradients.items()}
        last = {name: state.last for name, state in states.items()}
        means = await self.agreed(momenta if self.beta else gradients, last, links)
        new_last = means if self.keeps_last else last
        return means, {name: RobustState(momenta[name], new_last[name]) for name in gradients}

    @abstractmethod
    async def agreed(self, gradients: Tensors, last: Tensors, links: ReductionContexts) -> dict[str, Tensor]:
        """Return the robust aggregate of the ranks' gradients, with shapes as in :meth:`Aggregation.combine`.

        Args:
            last: the previous step's result (initially zeros); empty tensors unless the class sets :attr:`follows` to
                keep it.
        """

    def completed_by(self) -> tuple[Mapping[str, Any], ...]:
        return (PLAIN_SGD,) if self.beta else ()

    def memory(self, state: Any, link: ReductionContext) -> dict[str, Tensor]:
        return {"momentum": state.momentum.flatten(-link.dims)} if self.beta else {}


class BoundedFaultAggregator(RobustAggregator):
    """Base class for robust methods that take the number of faulty ranks as a setting.

    Attributes:
        faulty: f, the number of ranks whose gradients may be arbitrary; null uses the most that the method tolerates.
    """

    faulty: NonNegativeInt | None = None

    @staticmethod
    def bears(members: int) -> int:
        """Return the most faulty ranks that the method tolerates in a group of this size; by default, any minority."""
        return (members - 1) // 2

    def wrong(self, members: int) -> int:
        """Return how many of ``members`` ranks are assumed faulty: ``faulty``, or else the most that are tolerated."""
        return self.bears(members) if self.faulty is None else self.faulty

    def count_tolerated(self, members: int) -> int:
        return self.wrong(members)

    def check_members(self, members: int) -> None:
        if self.wrong(members) > self.bears(members):
            raise InputError(
                f"faulty: got {self.faulty} for {members} ranks, but {self.name} tolerates only "
                f"{self.bears(members)}; expected at most that, or null"
            )


def describe_excess_attackers(method: str, attackers: int, tolerated: int | None, members: int) -> list[str]:
    """Return a warning if more ranks attack than ``method`` assumes. That is valid, as a test of how it fails."""
    if tolerated is None or attackers <= tolerated:
        return []
    line = (
        f"attack.workers: {attackers} of the {members} ranks that {method} combines are attackers, but it is set to "
        f"tolerate only {tolerated}; its guarantee does not hold"
    )
    return [line]


def zero_non_finite(weights: Tensor) -> Tensor:
    """Replace non-finite weights, which come from non-finite gradients, with zeros."""
    return torch.where(weights.isfinite(), weights, 0)
