"""Step times of a study's methods, from runs of a few steps.

A step's time does not depend on the loss, so a finished study can be timed under another schedule without training it
again. ``step_times.csv`` has a row per method and network, with the seconds and slow-link bytes per micro-batch.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

import simdist
from simdist import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.run_reader import get_bandwidth

#: The fewest micro-batches over which a time is averaged, because the touched rows of an embedding vary.
_MICRO_BATCHES = 24


def list_rates(low: float, high: float) -> list[float]:
    """Return bandwidths in bit/s, close enough for interpolation where a transfer stops being hidden."""
    rates = (step * 10.0**power for power in range(12) for step in (1, 1.5, 2, 3, 5, 7))
    return [rate for rate in rates if low <= rate <= high]


def measure_steps(scenario: Scenario, bandwidths: Sequence[str | float], latencies: Sequence[str] = ()) -> pd.DataFrame:
    """Return a method's rows of ``step_times.csv``.

    Args:
        latencies: Values of ``network.latency``. Without any, the scenario's stays and there is no such column.
    """
    cycle = math.lcm(scenario.schedule.cycle, scenario.optimizer.cycle)
    timed = cycle * math.ceil(_MICRO_BATCHES / (cycle * scenario.accumulate))
    short = {
        "steps": cycle + timed,
        "lr_schedule.warmup": 0,
        "evaluation.every": 0,
        "checkpoint": {},
        "workload.validation_batches": 1,
        "engine": {"name": "stacked", "threads": 1},
    }

    def list_rows(run: simdist.Run, latency: str) -> Iterator[dict[str, Any]]:
        for one in run.retime({"network.latency": latency} if latency else {}, bandwidth=bandwidths):
            ends = one.steps["simulated_seconds"]
            yield {
                **({"latency": latency} if latency else {}),
                "bandwidth": round(get_bandwidth(one.record.conditions) or 0),
                # The first cycle has no transfer in flight from the one before.
                "step_seconds": (ends.iloc[-1] - ends.iloc[cycle - 1]) / timed / scenario.accumulate,
                "step_bytes": one.summary["bottleneck_bytes_per_step"] / scenario.accumulate,
            }

    with TemporaryDirectory() as folder:
        run = simdist.run(override(scenario, short), Path(folder) / "run", progress=False)
        return pd.DataFrame([row for latency in latencies or [""] for row in list_rows(run, latency)])


def measure_methods(
    scenarios: Mapping[str, Scenario], bandwidths: Sequence[str | float], latencies: Sequence[str] = ()
) -> pd.DataFrame:
    """Return the contents of ``step_times.csv`` for scenarios by label."""
    times = {label: measure_steps(scenario, bandwidths, latencies) for label, scenario in scenarios.items()}
    return pd.concat(times, names=["method"]).reset_index("method")


def add_times(losses: pd.DataFrame, times: pd.DataFrame) -> pd.DataFrame:
    """Return each row of ``losses`` on each network, with the ``seconds`` and ``slow_link_bytes`` of its ``steps``."""
    runs = losses.merge(times, on="method")
    return runs.assign(seconds=runs.steps * runs.step_seconds, slow_link_bytes=runs.steps * runs.step_bytes).drop(
        columns=["step_seconds", "step_bytes"]
    )
