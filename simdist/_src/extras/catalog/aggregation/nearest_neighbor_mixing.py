"""Nearest-neighbor mixing (Allouah et al., arXiv 2302.01772), a step before any robust aggregator."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, TypeAlias

from pydantic import BeforeValidator, Field, SerializeAsAny, field_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import Coerced
from simdist._src.training.aggregation.aggregation import COMPRESSION, Aggregation, Tensors, compressions
from simdist._src.training.aggregation.coordinatewise import CoordinatewiseAggregator, TrimmedMean
from simdist._src.training.aggregation.gathered_gradients import FullGradientAggregator, Members
from simdist._src.training.aggregation.robust import BoundedFaultAggregator
from simdist._src.worker.program.step_pattern import StepPattern

#: The aggregators that can combine gradients that have already been gathered.
GatheredAggregator: TypeAlias = FullGradientAggregator | CoordinatewiseAggregator


def _instantiate_rule(value: Any) -> Aggregation:
    rule: Aggregation = COMPRESSION.instantiate(value)
    if not isinstance(rule, GatheredAggregator):
        known = [name for name, cls in compressions.items() if issubclass(cls, GatheredAggregator)]
        raise ValueError(f"got {rule.name!r}; expected a robust aggregator: {', '.join(known)}")
    return rule


#: A setting that selects a :data:`GatheredAggregator` by name, by a section or as an instance.
RobustRule: TypeAlias = Annotated[Coerced[SerializeAsAny[Aggregation]], BeforeValidator(_instantiate_rule)]


@compressions.register("nnm")
class NearestNeighborMixing(BoundedFaultAggregator, FullGradientAggregator):
    """Nearest-neighbor mixing (NNM) before a robust aggregator, for heterogeneous data (arXiv 2302.01772).

    Each of the n gradients is replaced by the mean of the n - f nearest ones, itself included, and ``rule`` combines
    the results. Requires ``f < n/2``, and that ``rule`` tolerates f.

    It compares whole gradients after the backward pass, and works only under ``compression.replicas``.

    Bytes: With d elements of b bytes, each worker sends ``(n - 1) d b`` bytes. With F shards, n^2 scalars are also
    all-reduced over the shards, besides those of ``rule``.

    Checked against: Recorded outputs of byzfl 0.0.11
    (``tests/extras/catalog/aggregation/test_nearest_neighbor_mixing.py``).

    Attributes:
        rule: the robust aggregator of the mixed gradients. It shares ``faulty`` unless both are set.
    """

    name: str = "nnm"
    rule: RobustRule = Field(default_factory=TrimmedMean)

    @field_validator("rule")
    @classmethod
    def _check_no_momentum(cls, rule: GatheredAggregator) -> GatheredAggregator:
        if rule.beta:
            raise ValueError(f"got beta {rule.beta}; expected it as nnm's own beta, because momentum precedes mixing")
        return rule

    @property
    def keeps_last(self) -> bool:
        assert isinstance(self.rule, GatheredAggregator)
        return self.rule.keeps_last

    @property
    def step_pattern(self) -> StepPattern:
        return self.rule.step_pattern

    def wrong(self, members: int) -> int:
        if self.faulty is None and isinstance(self.rule, BoundedFaultAggregator):
            return self.rule.wrong(members)
        return super().wrong(members)

    def check_members(self, members: int) -> None:
        try:
            self._configure_rule().check_members(members)
        except InputError as error:
            shared = isinstance(self.rule, BoundedFaultAggregator) and self.rule.faulty is None
            own_key = shared and str(error).startswith("faulty")
            raise InputError(str(error) if own_key else f"rule.{error}") from None
        super().check_members(members)

    def _configure_rule(self) -> GatheredAggregator:
        rule: Aggregation = self.rule
        if isinstance(rule, BoundedFaultAggregator) and rule.faulty is None:
            rule = rule.model_copy(update={"faulty": self.faulty})
        assert isinstance(rule, GatheredAggregator)
        return rule

    async def chosen(self, members: Members, last: Tensors) -> Tensors:
        order = (await members.between()).sort(dim=-1, stable=True).indices
        # Summing in rank order makes equal sets of neighbors give bitwise equal means.
        nearest = order.narrow(-1, 0, members.count - self.wrong(members.count)).sort(-1).values
        mixed = replace(members, gradients=await members.average_groups(nearest))
        return await self._configure_rule().chosen(mixed, last)
