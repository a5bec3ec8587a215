"""Calls on a node that sees none of the driver's folders. The node is this process here."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import simdist
from simdist._src.base.machine.parallel_calls import has_cluster, start_call
from simdist._src.engines.ray import calls
from simdist._src.runs.retime.runner import retime_run, retime_runs
from simdist.errors import InputError


@pytest.fixture
def node(monkeypatch):
    """The names of the jobs that the node has run."""
    names = []

    def run_here(jobs, into, *args, **kwargs):
        for job in jobs:
            names.append(job.name)
            yield job.name, job.fill(into / job.name)

    monkeypatch.setattr(calls, "run_folder_jobs", run_here)
    monkeypatch.setattr(calls, "format_node_name", lambda: "the node")
    with calls.run_calls_as_tasks():
        yield names
    assert not has_cluster()


@dataclass(eq=False)
class Stored:
    folder: Path


def look(stored):
    files = sorted(file.name for file in stored.folder.rglob("*") if file.is_file())
    return {stored: (files, stored.folder / "inner", f"{stored.folder}: a note")}


def test_a_call_reads_copies_and_returns_the_drivers_paths_and_objects(node, tmp_path):
    (tmp_path / "inner").mkdir()
    for name in ("program.json", "inner/network.yaml", "trace.json", "model.safetensors"):
        (tmp_path / name).write_text(name)
    stored = Stored(tmp_path)
    found = start_call(partial(look, stored), [tmp_path])()
    assert found == {stored: (["network.yaml", "program.json"], tmp_path / "inner", f"{tmp_path}: a note")}


def test_calls_run_together_unless_they_need_this_machine(node):
    waits = [start_call(partial(int, number), reads, forks=False) for number, reads in enumerate([(), None, ()])]
    assert waits[0]() == 0
    assert len(node) == 2
    assert [wait() for wait in waits[1:]] == [1, 2]
    assert len(node) == 2


def test_an_error_has_the_drivers_path(node, tmp_path, capsys):
    with pytest.raises(InputError, match=str(tmp_path)):
        start_call(partial(simdist.load, tmp_path), [tmp_path])()
    assert not capsys.readouterr().err


def test_a_node_with_another_library_leaves_the_call_to_the_driver(node, tmp_path, monkeypatch, capsys):
    (tmp_path / "trace.json").touch()
    wait = start_call(partial(look, Stored(tmp_path)), [tmp_path])
    monkeypatch.setattr(calls, "_get_versions", lambda: {"matplotlib": "0.1"})
    [(files, _, _)] = wait().values()
    assert files == ["trace.json"]
    assert "the node has matplotlib 0.1" in capsys.readouterr().err


@pytest.mark.parametrize("names_file", [False, True])
def test_a_retiming_on_a_node_writes_the_same_files(node, tmp_path, names_file):
    def read(folder):
        return {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*") if file.is_file()}

    scenario = simdist.Scenario(steps=2, workload="teacher", optimizer={"name": "sgd", "lr": 0.1}, mesh={"replicas": 2})
    run = simdist.run(scenario, tmp_path / "run", progress=False).folder
    (tmp_path / "slow.csv").write_text("step,worker,slowness\n1,0,2\n")
    over = {"network.bandwidth": ["1Mbit/s", "1Gbit/s"]}
    over |= {"compute.stragglers": [{"name": "trace", "path": str(tmp_path / "slow.csv")}]} if names_file else {}
    expected = retime_run(run, over)
    (expected.folders[0] / "mine.txt").write_text("a user's file")
    before = read(run)
    (expected.folders[0] / "steps.parquet").unlink()
    assert retime_runs([run], over) == [*expected.notes]
    assert read(run) == before
    assert len(node) == (0 if names_file else 1)
