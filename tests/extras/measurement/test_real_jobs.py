"""``simdist measure`` trains what the scenario describes, and its file gives other commands the same times."""

import json
from pathlib import Path

import pytest
import torch.distributed as dist

import simdist
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.measurement import ranks, runner
from simdist._src.runs.scenario.network_file import read_network_file
from simdist._src.runs.scenario.overrides import override
from tests.extras.measurement import jobs
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


def write_sweep(methods):
    Path("sweep.yaml").write_text(simdist.Sweep(base=jobs.scenario(), methods=methods).to_yaml())
    return "sweep.yaml"


@pytest.fixture
def one_rank(monkeypatch, tmp_path):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    place = ranks.Placement(0, 1, None, (tmp_path / "store").as_uri())  # as under srun, which does not count the hosts
    monkeypatch.setattr(runner, "find_torchrun_placement", lambda: place)
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.external
def test_four_ranks_have_the_simulated_losses_and_bytes(call):
    Path("methods.py").write_text("from tests.extras.measurement.jobs import sweep")
    status, printed, message = call("measure", "methods.py", "--periods", 2, "--json")
    assert status == 0, message
    result = json.loads(printed)
    assert [*result["skipped"]] == ["smaller"]
    for label, entry in result["methods"].items():
        assert entry["measured"]["losses"] == pytest.approx(entry["predicted"]["losses"], rel=1e-4), label
        assert entry["measured"]["step_bytes"] == pytest.approx(entry["predicted"]["step_bytes"], rel=0.01), label
        assert entry["predicted"]["step_seconds"] >= 0.99 * entry["cpu"]["least_step_seconds"], label
        assert entry["notes"] == []
        assert ("network.collectives" in entry["overrides"]) == (label in ("DiLoCo", "streaming")), label
    run = simdist.run(override(jobs.scenario(), jobs.sweep().methods["FSDP"]), "run", progress=False)
    [retimed] = run.retime(read_network_file(result["file"]) | result["methods"]["FSDP"]["overrides"])
    expected = result["methods"]["FSDP"]["predicted"]["step_seconds"]
    assert retimed.summary["simulated_seconds"] == pytest.approx(4 * expected)


def test_one_rank_has_the_simulated_losses_and_its_profile_as_the_prediction(call, one_rank):
    methods = {
        "[bold]": {"accumulate": 2},
        "teacher": {"workload": {"name": "teacher"}},
        "module": {"workload": jobs.MODULE},
        "cast": {"workload": jobs.MODULE, "precision": {"param_dtype": "bfloat16"}},
        "scaled": {"workload": jobs.MODULE, "precision": {"param_dtype": "float16", "loss_scale": 2.0**19}},
    }
    status, printed, message = call("measure", write_sweep(methods), "--periods", 1, "--trust")
    assert status == 0, message
    assert "[bold]" in printed
    for entry in parse_yaml(Path("measured.yaml").read_text(), "")["methods"].values():
        assert entry["measured"]["losses"] == pytest.approx(entry["predicted"]["losses"], rel=1e-5)
        assert entry["step_error"] == pytest.approx(
            sum(entry["profile"].values()) / entry["measured"]["seconds"][2] - 1
        )


def test_a_failure_keeps_the_earlier_results(call, one_rank, monkeypatch):
    build = ranks.Trainer
    monkeypatch.setattr(ranks, "Trainer", lambda scenario, mesh: 1 / 0 if scenario.seed else build(scenario, mesh))
    status, _, message = call("measure", write_sweep({"first": {}, "second": {"seed": 1}}), "--periods", 1)
    assert status == 3
    assert "second: division by zero" in message
    result = parse_yaml(Path("measured.yaml").read_text(), "")
    assert "ZeroDivisionError" in result["error"]
    assert result["methods"]["first"]["loss_error"] < 1e-5
    assert result["job"]["hosts"] == 1


@pytest.mark.slow
def test_profiles_of_one_process_time_plans_and_reports(call):
    file = write_sweep({name: jobs.sweep().methods[name] for name in ("FSDP", "HSDP", "DiLoCo", "DDP module")})
    Path("measured.yaml").write_text("mine")
    assert call("measure", file, "--trust", "--out", "measured.yaml")[0] == 2
    status, printed, message = call("measure", file, "--trust", "--profile-only", "--periods", 1, "--json")
    assert status == 0, message
    result = json.loads(printed)
    assert Path("measured.yaml").read_text() == "mine"
    scenario = override(jobs.scenario(), jobs.sweep().methods["DiLoCo"])
    expected = sum(result["methods"]["DiLoCo"]["profile"].values())
    assert simdist.plan(scenario, read_network_file(result["file"])).split["compute_seconds"] == pytest.approx(expected)
    simdist.run(scenario, "run", progress=False)
    assert call("report", "run", "--network", result["file"], "--out", "report")[0] == 0
    assert simdist.load("report/.retimed-runs/run").steps.compute_seconds.mean() == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", ["mesh.stages=2", "mesh.sharding=optimizer", "wire.params=int8", "wire.grads=int8", "schedule=gossip"]
)
def test_what_cannot_run_is_named_before_anything_starts(call, setting):
    file = write_sweep({"one": {"mesh.shards": 2, "mesh.replicas": 2}})
    status, _, message = call("measure", file, "--set", setting)
    assert status == 2
    assert f"cannot run {setting}" in message
    assert not Path("measured.yaml").exists()
