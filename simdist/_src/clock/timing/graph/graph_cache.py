"""The task graphs that simulations on different networks share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.graph.tasks import StepGraph

if TYPE_CHECKING:
    from simdist._src.clock.timing.overlap import Overlap


class GraphCache:
    """The task graph of each step under each overlap policy. No graph depends on the network or the devices."""

    def __init__(self) -> None:
        self._by_policy: dict[tuple[type, str], dict[StepOps, StepGraph]] = {}

    def get_known(self, overlap: Overlap) -> dict[StepOps, StepGraph]:
        """Return the graphs that have been built under a policy, to which the caller may add."""
        return self._by_policy.setdefault((type(overlap), repr(overlap)), {})  # a user's policy may be unhashable

    def build(self, step: StepOps, overlap: Overlap) -> StepGraph:
        """Return ``overlap.graph(step)``, which is built only once."""
        known = self.get_known(overlap)
        return known.get(step) or known.setdefault(step, overlap.graph(step))
