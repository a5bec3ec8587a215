"""Runs whose values depend on time resume on devices that do not use ``compute.software``."""

import pytest

import simdist


@pytest.mark.slow
@pytest.mark.parametrize("compute", [{"device": "cpu-core"}, {"device": "custom", "peak_flops": 1e9}])
def test_an_asynchronous_run_resumes_exactly(compute, tmp_path):
    scenario = simdist.Scenario.from_dict(
        {
            "steps": 6,
            "workload": "teacher",
            "optimizer": {"name": "sgd", "lr": 0.01},
            "schedule": "async_server",
            "mesh": {"replicas": 3, "shards": 1},
            "compute": compute,
            "checkpoint": {"every": 1},
        }
    )
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    simdist.run(scenario, tmp_path / "cut", progress=False, on_step=lambda row: row["step"] == 2)
    resumed = simdist.resume(tmp_path / "cut", progress=False)
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
