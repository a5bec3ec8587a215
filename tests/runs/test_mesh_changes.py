"""A run that resumes on another mesh: its parameters, ledger, times, retimings and report."""

from __future__ import annotations

import json

import pytest
import torch

import simdist
from simdist._src.runs.storage.run_reader import read_run
from simdist.errors import InputError
from tests.runs.resumed_runs import call, cut, rows, same_run, summary  # noqa: F401 - call is a fixture

WIDER = {"mesh.replicas": 2, "mesh.shards": 3, "workload.batch": 2}


def train(folder, settings=None, steps=2):
    scenario = {
        "steps": steps,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 10, "columns": 7, "matrices": 3, "batch": 6},
        "mesh": {"shards": 2},
        "optimizer": {"name": "orth_dion", "lr": 0.05, "rank": 2},
        "network": {"bandwidth": "1Mbit/s"},
        "checkpoint": {"every": 2, "keep": 9},
    }
    return simdist.run(simdist.Scenario.from_dict(scenario), settings=settings, out=folder, progress=False)


def resume(folder, steps, settings=None):
    return simdist.resume(folder, steps=steps, settings=settings, progress=False)


@pytest.mark.slow
def test_each_step_is_counted_and_timed_on_its_own_mesh(tmp_path) -> None:
    narrow, wide, moved = tmp_path / "narrow", tmp_path / "wide", tmp_path / "moved"
    train(narrow)
    unbroken = train(wide, WIDER, steps=4)
    train(moved)
    torch.testing.assert_close(resume(moved, 4, WIDER).parameters, unbroken.parameters, rtol=0, atol=1e-12)

    for table in ("steps.parquet", "ledger.parquet"):
        assert [row for row in rows(moved, table) if row["step"] <= 2] == rows(narrow, table)
    offset = summary(narrow)["simulated_seconds"] - rows(wide, "steps.parquet")[1]["simulated_seconds"]
    for got, row in zip(
        *([row for row in rows(run, "ledger.parquet") if row["step"] > 2] for run in (moved, wide)), strict=True
    ):
        assert got == pytest.approx(row | {key: row[key] + offset for key in ("start_seconds", "end_seconds")})
    for key in ("sent_bytes_per_worker_per_step", "bottleneck_bytes_per_step"):
        assert summary(moved)[key] == pytest.approx((summary(narrow)[key] + summary(wide)[key]) / 2)
    run = read_run(moved)
    assert sum(run.bytes_by_purpose.values()) == pytest.approx(run.summary["sent_bytes_per_worker_per_step"])
    assert sum(run.bytes_by("purpose", per_worker=False).values()) == pytest.approx(run.total_bytes_per_step)
    (change,) = run.environment["mesh_changes"]
    assert change["after_step"] == 2
    assert change["settings"] == {"workload.batch": [6, 2], "mesh.replicas": [1, 2], "mesh.shards": [2, 3]}


@pytest.mark.slow
@pytest.mark.cover(ids=["other topology"])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {}),
        (
            {"compute.speeds": {1: 0.5}, "overlap.policy": "fsdp"},
            {"compute.speeds": {5: 0.1}, "network.bandwidth": "5Mbit/s"},
        ),
        ({"network.topology": "ring"}, {"network.topology": "star"}),
    ],
    ids=["same network", "other speeds", "other topology"],
)
def test_a_run_on_three_meshes_resumes_retimes_and_reports(call, tmp_path, first, second) -> None:  # noqa: F811
    def train_in_parts(name, common):
        folder = train(tmp_path / name, first | common).folder
        earlier = rows(folder, "steps.parquet")
        resume(folder, 4, WIDER | second | common)
        resume(folder, 8, {"mesh.replicas": 6, "mesh.shards": 1, "workload.batch": 1, "accumulate": 2})
        assert rows(folder, "steps.parquet")[:2] == earlier
        return folder

    moved, faster = train_in_parts("moved", {}), train_in_parts("faster", {"network.bandwidth": "3Mbit/s"})
    for step in (4, 6):  # killed before and after the first checkpoint on the last mesh
        killed = cut(moved, f"killed-{step}", step)
        resume(killed, 8)
        same_run(killed, moved)

    assert call("retime", moved, "--set", "network.bandwidth=3Mbit/s", "--timeline")[0] == 0
    retimed = moved / "retimed" / "bandwidth=3Mbit-s"
    for table in ("steps.parquet", "ledger.parquet"):
        assert rows(retimed, table) == rows(faster, table)
    for key in ("sent_bytes_per_worker_per_step", "bottleneck_bytes_per_step", "ledger_sha256"):
        assert summary(retimed)[key] == summary(faster)[key]
    assert json.loads((retimed / "trace.json").read_text()) == json.loads((faster / "trace.json").read_text())
    assert "another mesh" in call("compare", retimed, faster)[1]
    assert call("report", moved, "--out", tmp_path / "report")[0] == 0
    assert "another mesh" in (tmp_path / "report" / "report.html").read_text()


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ({}, {"mesh.shards": 4}, r"was 12 and is now 24 \(workload.batch=3"),
        ({}, {"mesh.shards": 5}, "must divide 12"),
        ({"schedule": "diloco"}, WIDER, "mesh: got 2 replicas x 3 shards"),
        ({"schedule": "gossip", "mesh.replicas": 2}, {"mesh.shards": 3, "workload.batch": 4}, "mesh.shards.*'gossip'"),
    ],
    ids=["batch", "indivisible batch", "state", "gossip"],
)
def test_a_refused_mesh_changes_nothing(tmp_path, first, second, cause) -> None:
    folder = train(tmp_path / "run", first).folder

    def read_files():
        return {path: path.read_bytes() for path in folder.rglob("[!.]*") if path.is_file()}

    before = read_files()
    with pytest.raises(InputError, match=cause):
        resume(folder, 4, second)
    assert read_files() == before


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_stacked_ray_actors_resume_a_checkpoint_of_another_mesh(tmp_path) -> None:
    unbroken, moved = train(tmp_path / "unbroken", steps=6), train(tmp_path / "moved")
    resume(moved, 4, WIDER | {"engine": {"name": "ray", "actors": 2, "block": "stacked"}})
    last = resume(moved.folder, 6, {"mesh.replicas": 1, "mesh.shards": 6, "engine": {"name": "inline"}})
    torch.testing.assert_close(last.parameters, unbroken.parameters, rtol=0, atol=1e-12)
