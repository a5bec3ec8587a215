"""The check of whether a script's Python code can issue its kernels as fast as the simulated GPU runs them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from simdist._src.base.settings.units import format_time
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, WaveOps
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.clock.timing.compute.operator_model import EAGER_HOST_SECONDS
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.clock.timing.compute.uncertainty import is_estimated
from simdist._src.runs.storage.steady_steps import SteadySteps


def count_eager_calls(log: EventLog, steady: SteadySteps) -> float:
    """Return the largest number, over ranks, of collectives and uncompiled matmuls in a steady step."""
    calls = list(map(_count_calls, log.waves))
    totals = (
        math.fsum(steady.weigh(step) * sum(map(calls.__getitem__, waves)) for step, waves in log.iter_steps(rank))
        for rank in range(len(log.wave_indices))
    )
    return max(totals) / steady.length


def _count_calls(wave: WaveOps) -> float:
    passes = [op.operators for op in wave if isinstance(op, ComputeOp) and op.operators]
    return sum(x.calls - x.compiled_calls for x in passes) + sum(isinstance(op, CollectiveOp) for op in wave)


def describe_host_limit(summary: Mapping[str, Any], compute: ComputeSettings) -> list[str]:
    """Return the headline's sentence if eager code would take longer to issue a step than its estimate."""
    calls = summary.get("eager_calls_per_step", 0.0)
    seconds = calls * EAGER_HOST_SECONDS
    if not is_estimated(compute) or seconds <= summary.get("step_seconds", math.inf):
        return []
    sentence = (
        f"The host may limit a real step: issuing its {calls:,.0f} uncompiled matmuls and collectives takes about "
        f"{format_time(seconds)}, plus the framework's hooks."
    )
    return [sentence]
