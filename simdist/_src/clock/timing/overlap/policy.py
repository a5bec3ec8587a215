"""Base class and registry of policies for overlapping communication with computation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar, NamedTuple

from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import Registry
from simdist._src.clock.communication.descriptors import StepOps
from simdist._src.clock.timing.graph.tasks import StepGraph


class Background(NamedTuple):
    """The non-blocking collectives of a task graph.

    Attributes:
        transfers: the tags of each non-blocking collective, by task index.
        waits: the tag that each waiting task waits for, by task index.
        by_axis: whether only collectives on the same axis run one after another, instead of all.
    """

    transfers: dict[int, frozenset[int]]
    waits: dict[int, int]
    by_axis: bool = False


class Overlap(Settings, ABC):
    """Base class for policies that decide which communication overlaps with computation in a step.

    The policy affects neither training results nor byte counts, so it can be changed when a stored run's time is
    re-simulated.

    Attributes:
        policy: name of the overlap policy.
    """

    #: Whether the policy can simulate the runs of scenarios, and those of launched scripts.
    suits_scenarios: ClassVar[bool] = True
    suits_scripts: ClassVar[bool] = True
    #: Whether an optimizer's own messages can travel during the backward pass.
    overlaps_updates: ClassVar[bool] = False

    policy: str

    @property
    def gathered_ahead(self) -> int:
        """Number of FSDP units whose parameters are prefetched while another runs; used for memory estimates."""
        return 0

    @abstractmethod
    def graph(self, step: StepOps) -> StepGraph:
        """Return the task graph of a recorded step, with the tasks in topological order."""

    def find_background(self, graph: StepGraph) -> Background | None:
        """Return the non-blocking collectives of a graph from :meth:`graph`, or None for those of ``worker.begin``."""
        return None

    @abstractmethod
    def problem(self, shards: int, timeless: bool) -> str | None:
        """Return an error message with a remedy if this policy does not suit the run, or else None.

        Args:
            shards: size of the mesh's shard axis.
            timeless: whether the training schedule is independent of message arrival order, so that a whole step's
                operations are known before it is simulated.
        """


overlaps: Registry[type[Overlap]] = Registry("overlap policy")
