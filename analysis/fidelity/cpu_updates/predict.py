"""The seconds that simdist estimates for the quantities of :mod:`.measure`."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from simdist import Scenario
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.eager_costs import EagerCosts
from simdist._src.clock.timing.compute.roofline import PASSES
from simdist._src.clock.timing.graph.task_durations import _estimate_own_work
from simdist._src.clock.timing.overlap import Dataflow, NoOverlap
from simdist._src.runs.builders import build_engine, build_job, load_task
from simdist._src.runs.timing_builders import build_compute


class RecordedJob:
    """The operations of a method's first period.

    Attributes:
        pass_seconds: the estimate for the forward and backward pass of a step.
    """

    def __init__(self, scenario: Scenario) -> None:
        with build_engine(scenario, build_job(scenario, load_task(scenario))) as engine:
            steps = [step.ops for step in engine.steps(1, scenario.schedule.cycle)]
        self._model = build_compute(scenario)
        self._graphs = [[(step, policy.graph(step)) for step in steps] for policy in (NoOverlap(), Dataflow(buckets=8))]
        ops = (op for wave in steps[0] for op in wave if isinstance(op, ComputeOp))
        self.pass_seconds = sum(self._model.roofline(op) for op in ops if op.purpose in PASSES)

    def estimate_update(self, costs: EagerCosts | None) -> list[float]:
        """Return the mean seconds of a step's update, without and with buckets."""
        model = replace(self._model, eager=costs)
        totals = (fmean(_estimate_own_work(*pair, model, ()).sum() for pair in own) for own in self._graphs)
        return [total - self.pass_seconds for total in totals]
