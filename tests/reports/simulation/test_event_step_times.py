"""The bandwidth table covers runs whose workers are not in lockstep, and agrees with simulating all their steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from simdist._src.clock.communication.event_log import EventLog
from simdist._src.extras.planner.core import plan
from simdist._src.reports.simulation import event_step_times
from simdist._src.reports.simulation.event_step_times import EventStepTimes
from simdist._src.reports.simulation.required_bandwidth import tabulate_utilization
from simdist._src.runs.runner import run
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.timing_builders import build_compute


def scenario(schedule: dict[str, Any], steps: int, **changes: Any) -> Scenario:
    return Scenario.from_dict(
        {
            "steps": steps,
            "workload": {"name": "teacher", "rows": 16, "columns": 8, "matrices": 1},
            "mesh": {"replicas": 4},
            "optimizer": {"name": "sgd", "lr": 0.02},
            "schedule": schedule,
            "network": {"topology": "star", "bandwidth": "1Mbit/s", "latency": 0},
            "compute": {"device": "custom", "peak_flops": 1e6, "mfu": 1.0},
            **changes,
        }
    )


@pytest.mark.slow
def test_gossip_reaches_a_utilization_at_the_tabulated_bandwidth(tmp_path: Path) -> None:
    chosen = scenario({"name": "gossip", "order": "adapt_combine"}, 2)
    table = tabulate_utilization(find_runs([run(chosen, out=tmp_path / "run", progress=False)]))
    (row,) = table.rows
    assert not table.left_out
    assert row.extrapolated_from is None
    needed = row.needed[0.75]
    assert needed is not None
    above, below = (plan(override(chosen, {"network.bandwidth": rate})) for rate in (needed, needed / 1.02))
    assert below.utilisation < 0.75 <= above.utilisation
    assert row.curve[needed] == pytest.approx(above.step_seconds, rel=1e-12)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    "schedule",
    [
        {"name": "gossip", "every": 3},
        {"name": "gossip", "graph": "star"},
        {"name": "gossip", "graph": "exponential"},
        {"name": "noloco", "every": 4},
    ],
    ids=str,
)
def test_the_first_cycles_predict_a_long_run(schedule: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_step_times, "SIMULATED_REQUESTS", 100)
    chosen: Any = scenario(schedule, 41)
    estimate = plan(chosen)
    assert isinstance(estimate.recording, EventLog)
    times, exact = (EventStepTimes(estimate.recording, 41, exact) for exact in (False, True))
    assert times.simulated_steps < 20
    assert exact.step_seconds(chosen) == estimate.step_seconds
    assert times.step_seconds(chosen) == pytest.approx(estimate.step_seconds, rel=1e-9)
    useful = times.useful_seconds(build_compute(chosen))
    assert useful == pytest.approx(estimate.utilisation * estimate.step_seconds, rel=1e-9)


def test_steps_that_do_not_repeat_are_all_simulated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_step_times, "SIMULATED_REQUESTS", 1)
    log = plan(scenario({"name": "gossip", "every": 7}, 9)).recording
    assert isinstance(log, EventLog)
    assert EventStepTimes(log, 9).simulated_steps == 9
