"""Perfetto traces of worker activity and link utilization, for runs whose workers all issue the same operations."""

from __future__ import annotations

import numpy as np

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.timing.collectives.timed_messages import tabulate_messages
from simdist._src.clock.timing.lockstep_clock import StepTimes
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming
from simdist._src.runs.storage.perfetto import MAX_TRACE_WORKERS, LinkUtilization, PerfettoTrace

#: Maximum messages in a step for which link utilization is traced. Replaying this many takes well under a second.
MAX_TRACED_MESSAGES = 20_000


class StepTracer:
    """Appends the steps of a synchronous run to a Perfetto trace: the workers' timelines and network link utilization.

    To obtain link utilization, ``simulator`` re-simulates each traced step message by message.
    """

    def __init__(self, trace: PerfettoTrace, simulator: StepSimulator) -> None:
        self._trace = trace
        self._simulator = simulator
        self._lag = (0.0,) * simulator.network.workers
        self._last: tuple[StepTiming, LinkUtilization] | None = None

    def add(self, step: int, ops: StepOps, times: StepTimes) -> None:
        """Add a step's operations (``ops``), at their simulated ``times``, and its link utilization to the trace."""
        was_full = self._trace.full
        self._trace.add_step(step, times)
        if was_full:
            return
        if not self._is_small(ops):
            self._trace.omit_links(
                f"not drawn: more than {MAX_TRACE_WORKERS} workers, or {MAX_TRACED_MESSAGES} messages in a step"
            )
            return
        # The step-time model returns the same object for an unchanged step.
        if self._last is None or self._last[0] is not times.timing:
            self._last = (times.timing, self._link_utilization(ops, step, times.start))
        self._lag = times.timing.lag_after
        use = self._last[1]
        self._trace.add_link_use(self._simulator.network.links, use._replace(seconds=times.start + use.seconds))

    def _is_small(self, ops: StepOps) -> bool:
        if self._simulator.network.workers > MAX_TRACE_WORKERS:
            return False
        collectives = [op for wave in ops for op in wave if isinstance(op, CollectiveOp)]
        count = 0
        for op, plans in zip(collectives, self._simulator.plans(ops), strict=True):
            members = self._simulator.network.workers // len(plans)
            for plan in plans:
                count += tabulate_messages(plan, op.op, op.payload_bytes, members, op.root, evens=False).count
        return count <= MAX_TRACED_MESSAGES

    def _link_utilization(self, ops: StepOps, step: int, start: float) -> LinkUtilization:
        """Simulate a step's operations message by message, and return each network link's utilization over time.

        ``start`` is the simulated time in seconds at which the step begins. The returned times are relative to it.
        """
        samples: dict[float, Floats] = {0.0: np.zeros(len(self._simulator.network.links))}

        def watch(time: float, used: Floats) -> None:
            samples[time] = used  # the last update at a given time wins

        self._simulator.replay_link_usage(ops, watch, self._lag, step, start)
        sharing = self._simulator.network.sharing
        # Sample slightly later, because rounding can place a time just before a capacity change.
        capacities = np.array([sharing.capacities_at((start + time) * (1 + 1e-12)) for time in samples])
        used = np.array(list(samples.values()))
        percent = np.zeros_like(used)
        np.divide(100.0 * used, capacities, out=percent, where=capacities > 0)  # a link that is down carries nothing
        return LinkUtilization(np.array(list(samples)), percent)
