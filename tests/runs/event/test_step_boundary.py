"""Event-driven runs can change their length, and have a final model when they are stopped."""

import pytest

import simdist
from simdist._src.runs.event import record
from simdist._src.runs.scenario import Scenario
from tests.runs.event.test_resume_and_retime import settings
from tests.runs.resumed_runs import rows
from tests.training.schedules.test_invariants import assert_same_run

pytestmark = pytest.mark.slow

EVENTS = [(1, 0, "crash"), (3, 0, "join"), (5, 2, "leave")]
MEMBERSHIP = [{"step": step, "replica": replica, "event": event} for step, replica, event in EVENTS]
ELASTIC = {"name": "diloco", "every": 2, "membership": MEMBERSHIP}
MODEST = {"name": "modest", "every": 2, "sample_size": 3, "membership": MEMBERSHIP}
DION = {"optimizer": {"name": "dion", "lr": 0.01, "rank": 2}, "diagnostics": {"every": 1}}
STAGED = {"mesh": {"replicas": 2, "stages": 2}, "accumulate": 2}
DECAY = {"shape": "linear", "decay_fraction": 0.25}


@pytest.fixture
def train(tmp_path):
    def train(folder, on_step=None, **changes):
        scenario = Scenario.from_dict(settings("gossip") | changes)
        return simdist.run(scenario, tmp_path / folder, progress=False, on_step=on_step)

    return train


@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("steps", "every", "changes", "repeats"),
    [
        pytest.param(2, 2, {"schedule": ELASTIC}, False, id="absent replica"),
        pytest.param(4, 4, {"schedule": ELASTIC}, True, id="join after the last step"),
        pytest.param(4, 4, {"schedule": MODEST}, True, id="sample after the last step"),
        pytest.param(6, 5, {}, True, id="checkpoint within the last step"),
        pytest.param(6, 1, {"lr_schedule": DECAY}, True, id="decay"),
        pytest.param(2, 2, DION, False, id="diagnostics"),
        pytest.param(2, 2, DION | {"schedule": {"name": "fedavg", "every": 3}}, False, id="federated"),
        pytest.param(2, 2, DION | STAGED, False, id="stages"),
        pytest.param(2, 2, {"engine": {"name": "stacked"}}, False, id="stacked"),
    ],
)
def test_extension_repeats_steps_only_if_they_change(train, steps, every, changes, repeats):
    run, seen = train("short", steps=steps, checkpoint={"every": every}, **changes), []
    run = simdist.resume(run, steps=8, progress=False, on_step=lambda row: seen.append(row["step"]))
    straight = train("straight", steps=8, **changes)
    assert_same_run(run, straight)
    assert rows(run.folder, "diagnostics.parquet") == rows(straight.folder, "diagnostics.parquet")
    assert (seen[0] <= steps) == repeats


@pytest.mark.parametrize("steps", [3, 9])
def test_stopped_run_resumes_with_another_length(train, steps):
    stopped = train("stopped", lambda row: row["step"] == 2)
    assert_same_run(simdist.resume(stopped, steps=steps, progress=False), train("straight", steps=steps))


def test_stopped_model_is_that_of_the_replicas_present_at_the_stop(train):
    stopped = train("stopped", lambda row: row["step"] == 3, schedule=ELASTIC)
    assert stopped.summary["params_sha256"] == train("short", steps=3, schedule=ELASTIC).summary["params_sha256"]


def test_late_stop_repeats_only_the_steps_since_a_snapshot(train, monkeypatch):
    run_to_boundary, first = record.run_to_boundary, []

    def spy(engine, mesh, snapshot, last):
        first.append(snapshot.frontier)
        return run_to_boundary(engine, mesh, snapshot, last)

    monkeypatch.setattr(record, "run_to_boundary", spy)
    monkeypatch.setattr(record, "SNAPSHOT_EVERY", 2)
    stopped = train("stopped", lambda row: row["step"] == 11, steps=30)
    assert 5 < first[0] <= 11
    assert stopped.summary["params_sha256"] == train("short", steps=11).summary["params_sha256"]


def test_ray_extends_and_stops_like_inline(train, warm_actors):
    run = train("ray", steps=2, checkpoint={"every": 2})
    on_ray = {"engine.name": "ray", "engine.actors": 2}
    run = simdist.resume(run, steps=7, settings=on_ray, progress=False, on_step=lambda row: row["step"] == 4)
    assert run.summary["params_sha256"] == train("short", steps=4).summary["params_sha256"]
    assert_same_run(simdist.resume(run, settings={"engine.name": "inline"}, progress=False), train("straight"))
