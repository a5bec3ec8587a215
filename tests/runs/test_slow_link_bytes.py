"""Runs, resumed runs, retimings, plans and folders without the field agree on the slow-link bytes."""

import json

import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.reports.compare.traffic import accumulate_slow_link_bytes
from simdist._src.runs.storage.run_reader import read_run
from tests.runs.resumed_runs import call

__all__ = ["call"]  # fixture

KEY = "bottleneck_bytes_per_step"
#: bytes of the model: two float32 matrices of 8 x 4 and a bias of 8
MODEL = (2 * 8 * 4 + 8) * 4
BASE = {
    "steps": 4,
    "workload": {"name": "teacher", "rows": 8, "columns": 4, "matrices": 2, "batch": 3},
    "optimizer": {"name": "adamw", "lr": 0.05},
    "mesh": {"replicas": 2, "shards": 2},
    "network": {"topology": "two-level", "island_size": 2},
    "checkpoint": {"every": 2},
}
#: changes to the scenario, and the cumulative slow-link bytes in units of the model's size
CASES = {
    "hsdp": ({}, [2, 4, 6, 8]),
    "ddp": ({"mesh": {"replicas": 4}}, [3, 6, 9, 12]),
    "diloco": ({"schedule": {"name": "diloco", "every": 2}}, [0, 2, 2, 4]),
    "gossip": ({"mesh": {"replicas": 4}, "schedule": {"name": "gossip", "graph": "ring"}}, [4, 8, 12, 16]),
    "sharded gossip": ({"schedule": {"name": "gossip", "graph": "ring"}}, [2, 4, 6, 8]),
}


@pytest.fixture
def train(call, tmp_path):
    def run(**changes):
        (tmp_path / "s.yaml").write_text(dump_yaml(BASE | changes))
        status, printed, errors = call("run", "s.yaml", "--out", "run")
        assert status == 0, errors
        assert "slow-link bytes" in printed
        return tmp_path / "run"

    return run


def read_summary(folder):
    return json.loads((folder / "summary.json").read_text())


def remove_field(folder):
    summary = read_summary(folder)
    del summary[KEY]
    (folder / "summary.json").write_text(json.dumps(summary))


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_closed_form(call, train, case):
    changes, cumulative = CASES[case]
    folder, expected = train(**changes), cumulative[-1] * MODEL / 4
    assert read_summary(folder)[KEY] == expected
    assert accumulate_slow_link_bytes(read_run(folder)).tolist() == [MODEL * size for size in cumulative]

    (plan,) = json.loads(call("plan", "s.yaml", "--set", "steps=4", "--json")[1])["plans"].values()
    assert plan[KEY] == expected

    (retimed,) = json.loads(call("retime", "run", "--over", "network.island_size=1,2,4", "--json")[1])["runs"]
    assert [row["summary"][KEY] for row in retimed["networks"]] == [read_run(folder).total_bytes_per_step, expected, 0]

    remove_field(folder)
    assert read_run(folder).bottleneck_bytes_per_step == expected

    (folder / "summary.json").unlink()
    assert call("resume", "run")[0] == 0
    assert read_summary(folder)[KEY] == expected


def test_asynchronous_run(train):
    # every message involves the server, worker 0, which is alone on its island
    network = {"topology": "two-level", "island_size": 3, "host_count": 6, "placement": [0, 3, 4, 5]}
    folder = train(mesh={"replicas": 4}, schedule={"name": "async_server"}, network=network)
    assert read_summary(folder)[KEY] == read_run(folder).total_bytes_per_step > 0
    remove_field(folder)
    assert read_run(folder).bottleneck_bytes_per_step is None


@pytest.mark.slow
def test_retiming_another_rate_reports_its_links(call, train):
    folder = train()
    assert "island-link bytes" in call("retime", "run", "--over", "network.island_bandwidth=1Mbit/s")[1]
    (summary,) = map(read_summary, (folder / "retimed").iterdir())
    assert summary[KEY] == 2 * MODEL
    (run,) = json.loads(call("retime", "run", "--set", "network.island_bandwidth=1Mbit/s", "--json")[1])["runs"]
    assert run["networks"][0]["link_bytes_per_step"] == {"network.island_bandwidth": summary["sent_bytes_total"] / 4}


@pytest.mark.slow
def test_recovery_imports_no_user_code(train, tmp_path):
    folder = train()
    remove_field(folder)
    (tmp_path / "net.py").write_text("open('imported', 'w').close()")
    saved = folder / "scenario.yaml"
    saved.write_text(saved.read_text().replace("two-level", f"{tmp_path}/net.py:Net"))
    assert read_run(folder).bottleneck_bytes_per_step is None
    assert not (tmp_path / "imported").exists()
