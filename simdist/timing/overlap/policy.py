"""Base class of overlap policies: what of a step's traffic may run under its computing."""

from __future__ import annotations

from abc import ABC, abstractmethod

from simdist.communication.descriptors import StepOps
from simdist.compat.members import LegacyOverlap
from simdist.registry import Registry
from simdist.settings import Settings
from simdist.timing.graph.tasks import StepGraph


class Overlap(Settings, LegacyOverlap, ABC):
    """How a framework schedules a step; values and bytes do not depend on it, so it may change in a re-timing.

    Attributes:
        policy: name in the registry.
    """

    policy: str

    @property
    def gathered_ahead(self) -> int:
        """How many units have their parameters gathered while an earlier one is under way: memory, not time."""
        return 0

    @abstractmethod
    def graph(self, step: StepOps) -> StepGraph:
        """Return the tasks of a recorded step, in an order in which each comes after all that it waits for."""

    @abstractmethod
    def problem(self, shards: int, timeless: bool) -> str | None:
        """Say what is wrong with this policy, and what to write instead; None: nothing.

        Args:
            shards: size of that axis of the mesh.
            timeless: whether all of a step is known before it is priced, as no value depends on time.
        """


overlaps: Registry[type[Overlap]] = Registry("overlap policy")
