"""The range in which a planned step's real duration is likely to fall, and the ties that follow from it.

The range extends the planned step by one fraction of its compute time and another of its communication time. The first
depends on what the user has specified (:mod:`simdist._src.clock.timing.compute.uncertainty`). The second is the 90th
percentile of the errors on measured steps, which ``python -m analysis.fidelity.published_runs`` fits and tests on
held-out sources. The sampling error of a mean step widens both ends.

The range assumes that the network's bandwidth and latency are right for the user's hardware.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.clock.timing.compute.uncertainty import COMMUNICATION_MARGIN, GIVEN_MFU, find_compute_range
from simdist._src.reports.compare.verdict import Ranking, decide, describe_tie_cost
from simdist._src.runs.scenario.timing_config import HasTimingConfig


class PlannedSettings(HasTimingConfig, Protocol):
    """The settings of a scenario that determine the range."""

    @property
    def accumulate(self) -> int:
        """The micro-batches of a step."""


class TimedEstimate(Protocol):
    """The part of :class:`simdist._src.extras.planner.core.RunEstimate` that determines the range."""

    @property
    def scenario(self) -> PlannedSettings:
        """The planned settings."""

    @property
    def step_seconds(self) -> float:
        """The mean duration of a step, in seconds."""

    @property
    def step_error(self) -> float:
        """The sampling error of ``step_seconds``."""

    @property
    def split(self) -> Mapping[str, float]:
        """Mean seconds per step of compute, exposed communication and hidden communication."""

    @property
    def busy(self) -> Mapping[str, float]:
        """Mean compute seconds per step of the busiest worker, by purpose."""

    @property
    def global_batch(self) -> int:
        """The tokens or examples of all workers in a step."""


class Margin(NamedTuple):
    """One end of the range, as signed fractions of the planned compute and communication time."""

    compute: float
    communication: float

    def apply(self, step: float, compute: float, communication: float) -> float:
        """Return this end of the range for a planned step. All values are in seconds.

        Args:
            communication: exposed and hidden communication, because slower transfers may no longer be hidden.
        """
        return step + self.compute * compute + self.communication * communication


#: The margins of a plan whose MFU is given.
LOW = Margin(compute=round(GIVEN_MFU.low - 1, 2), communication=0.0)
HIGH = Margin(compute=round(GIVEN_MFU.high - 1, 2), communication=COMMUNICATION_MARGIN)
#: The 80th percentile of real over planned step time in published runs whose tensor parallelism spans servers.
WIDE_TENSOR_FACTOR = 5.5
#: The likely relative error in the time of a method's optimizer and codecs, for which few measurements exist.
METHOD_WORK_ERROR = 0.5


def estimate_step_range(estimate: TimedEstimate) -> tuple[float, float]:
    """Return the low and high estimates of the mean step time, in seconds."""
    factors = find_compute_range(estimate.scenario.compute)
    if factors != GIVEN_MFU:
        return _bound_step(estimate, factors.low)[0], _bound_step(estimate, factors.high)[1]
    split = estimate.split
    communication = split["exposed_comm_seconds"] + split["hidden_comm_seconds"]
    parts = estimate.step_seconds, split["compute_seconds"], communication
    return max(0.0, LOW.apply(*parts) - estimate.step_error), HIGH.apply(*parts) + estimate.step_error


def could_tie(leader: TimedEstimate, other: TimedEstimate) -> bool:
    """Return whether ``other`` may be as fast per token as ``leader``, anywhere in their ranges."""
    return not _rank_plans([leader, other]).beats[0, 1].all()


def describe_tie(tied: Sequence[TimedEstimate]) -> str:
    """Say what choosing any of the plans that tie can cost."""
    ranking = _rank_plans(tied)
    return describe_tie_cost(max(ranking.measure_regret(at).max() for at in range(len(tied))), len(tied))


def _rank_plans(plans: Sequence[TimedEstimate]) -> Ranking:
    """Decide by the longest and the shortest time per token, with slow, estimated and fast passes: [plans, 3].

    The plans share the error in the passes' time, but not the errors in communication, optimizer and codecs.
    """
    factors = find_compute_range(plans[0].scenario.compute)
    longest = {}
    shortest = {}
    for index, plan in enumerate(plans):
        low, high = np.transpose([_bound_step(plan, factor) for factor in (factors.low, 1.0, factors.high)])
        error = METHOD_WORK_ERROR * _count_method_seconds(plan)
        with np.errstate(divide="ignore"):
            longest[str(index)] = np.log((high + error) / plan.global_batch)
            shortest[str(index)] = np.log(np.maximum(low - error, 0.0) / plan.global_batch)
    return decide(longest, least=shortest, resolution=0.0)


def spans_servers(scenario: HasTimingConfig) -> bool:
    """Return whether a tensor-parallel group is larger than a server."""
    return scenario.mesh.tensor > get_server_size(scenario)


def get_server_size(scenario: HasTimingConfig) -> int:
    """Return the GPUs of a server, or the usual 8 if the topology has no servers."""
    return getattr(scenario.network, "server_size", None) or 8


def count_critical_seconds(estimate: TimedEstimate) -> float:
    """Return the part of a step that grows with the compute time, which includes the bubbles of a pipeline."""
    scenario = estimate.scenario
    if scenario.mesh.stages == 1:
        return estimate.split["compute_seconds"]
    slots = scenario.accumulate + scenario.mesh.stages - 1
    return min(estimate.step_seconds, sum(estimate.busy.values()) * slots / scenario.accumulate)


def _bound_step(estimate: TimedEstimate, factor: float) -> tuple[float, float]:
    """Return the shortest and longest step if computation takes ``factor`` times its estimate."""
    step = estimate.step_seconds
    compute = count_critical_seconds(estimate)
    communication = step - compute + estimate.split["hidden_comm_seconds"]
    # Faster passes hide less communication.
    shortest = max(step + (factor - 1) * compute, min(communication, step))
    longest = shortest + HIGH.communication * communication
    if spans_servers(estimate.scenario):
        longest = max(longest, WIDE_TENSOR_FACTOR * step)
    return max(0.0, shortest - estimate.step_error), longest + estimate.step_error


def _count_method_seconds(estimate: TimedEstimate) -> float:
    return sum(seconds for purpose, seconds in estimate.busy.items() if purpose not in PASSES)
