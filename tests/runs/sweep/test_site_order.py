"""The order of ``network.regions`` places the workers, so it distinguishes two scenarios."""

import pytest

import simdist
from simdist._src.runs.storage.config_diff import diff_configs
from simdist._src.runs.sweep.runner import diff_saved_scenario

LATENCIES = [[None, "5ms", "6ms"], ["5ms", None, "9ms"], ["6ms", "9ms", None]]


def build_scenario(**regions):
    return simdist.Scenario.from_dict(
        {
            "steps": 1,
            "checkpoint": {"every": 1},
            "workload": {"name": "teacher"},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "mesh": {"replicas": 2, "shards": 2},
            "network": {"topology": "wan", "regions": regions, "latencies": LATENCIES},
        }
    )


def test_a_stored_run_does_not_stand_for_reordered_regions(tmp_path):
    stored = build_scenario(west=1, east=2, north=1)
    reordered = build_scenario(east=2, west=1, north=1).to_dict()
    folder = simdist.run(stored, tmp_path / "run", progress=False).folder

    assert not diff_saved_scenario(folder, stored.to_dict())
    assert "network.regions" in diff_saved_scenario(folder, reordered)
    assert not diff_saved_scenario(folder, reordered, free=["network"])
    orders = ["west", "east", "north"], ["east", "west", "north"]
    assert diff_configs(stored.to_dict(), reordered) == {"network.regions": orders}
    assert "network.regions" not in diff_configs(stored.to_dict(), build_scenario(west=1, east=2, south=1).to_dict())


@pytest.mark.slow
def test_resuming_with_reordered_regions_retimes_the_completed_steps(tmp_path):
    started = simdist.run(build_scenario(west=1, east=2, north=1), tmp_path / "resumed", progress=False)
    before = started.steps.simulated_seconds.tolist()
    regions = {"east": 2, "west": 1, "north": 1}
    expected = simdist.run(build_scenario(**regions), tmp_path / "new", progress=False).steps.simulated_seconds.tolist()

    resumed = simdist.resume(started, steps=2, settings={"network.regions": regions}, progress=False)

    assert resumed.steps.simulated_seconds.tolist()[:-1] == expected != before
