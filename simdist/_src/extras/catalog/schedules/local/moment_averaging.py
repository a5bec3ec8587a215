"""Base classes for schedules that average the replicas' optimizer moments as well as their parameters."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection, Hashable
from math import lcm
from typing import Any, Literal, TypeAlias

from simdist._src.base.settings import PositiveInt
from simdist._src.training.optimizers.moments import MomentOrder
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.schedules.local.outer_loop import OuterLoopSchedule
from simdist._src.worker.program import Worker, together

#: Steps between the averages of a moment.
Period: TypeAlias = PositiveInt | Literal["never"]


def is_due(period: Period, step: int) -> bool:
    """Return whether something with this period is averaged after ``step``."""
    return period != "never" and step % period == 0


class MomentSchedule(OuterLoopSchedule):
    """Base class for schedules that average the parameters every ``every`` steps, and moments at their own periods."""

    @property
    @abstractmethod
    def periods(self) -> Collection[Period]:
        """The periods of all moments."""

    @property
    def cycle(self) -> int:
        return lcm(self.every, *(period for period in self.periods if period != "never"))

    def kind(self, step: int) -> Hashable:
        return tuple(is_due(period, step) for period in (self.every, *self.periods))


def label_moments(worker: Worker, replica: Replica, a: Assignment) -> Worker:
    """Return the handle for sending the moments of a stack, whose payload kind is that of its gradients."""
    apart = replica.job.vectors_apart and len(a.shape) == 1
    return a.worker(worker).labelled("moment_sync", "+".join(a.parameters), "vectors" if apart else "grads")


async def average_optimizer_moments(
    worker: Worker, replica: Replica, state: WorkerState, due: Callable[[MomentOrder], bool], *, bounded: bool
) -> WorkerState:
    """Average over replicas those moments of the replica's optimizers whose order is ``due``.

    Args:
        bounded: Whether to apply :meth:`simdist._src.training.optimizers.base.Rule.bound_moments` to the result.
    """

    async def average(a: Assignment, own: Any) -> Any:
        moments = {name: order for name, order in a.rule.describe_moments().items() if due(order)}
        if not moments or worker.mesh.replicas.size == 1:
            return own
        mean = await a.rule.average_moments(a.stack, own, moments, label_moments(worker, replica, a))
        return a.rule.bound_moments(mean) if bounded else mean

    return state._replace(rules=await together(*map(average, replica.layout.assignments, state.rules, strict=True)))
