"""A finished run is reused only while its data is unchanged."""

from pathlib import Path

import pytest

import simdist
from simdist._src.runs.resume import start_or_resume
from simdist._src.runs.sweep import stored_starts
from simdist.errors import InputError

WORKLOAD = {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "validation_batches": 1}


@pytest.fixture
def scenario(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("the quick brown fox " * 200)
    workload = {**WORKLOAD, "corpus": "file:text.txt"}
    return simdist.Scenario(steps=1, workload=workload, optimizer={"name": "sgd", "lr": 0.1})


def sweep(scenario):
    simdist.sweep(scenario, {"optimizer.lr": [0.1, 0.2]}, "out", progress=False)


def tune(scenario):
    simdist.tune(scenario, {"optimizer.lr": [0.1, 0.2]}, "out", seeds=[9], trials=2, progress=False)


def resume(scenario):
    start_or_resume(scenario, Path("out"), progress=False)


@pytest.mark.parametrize(("train", "stale"), [(sweep, "delete all 2"), (tune, "delete all 2"), (resume, "new run")])
def test_finished_runs_are_reused_until_their_runner(scenario, train, stale):
    train(scenario)
    written = {file: file.stat().st_mtime_ns for file in Path("out").rglob("steps.parquet")}
    train(scenario)
    Path("text.txt").write_text("jumps over the lazy dog " * 200)
    with pytest.raises(InputError, match=f"whose data has changed.*{stale}"):
        train(scenario)
    assert written == {file: file.stat().st_mtime_ns for file in Path("out").rglob("steps.parquet")}


def test_points_of_one_workload_load_it_once(scenario, monkeypatch):
    built = []
    build = stored_starts.build_task
    monkeypatch.setattr(stored_starts, "build_task", lambda one, **options: built.append(one) or build(one, **options))
    sweep(scenario)
    assert not built
    sweep(scenario)
    assert len(built) == 1
