"""Runs of release 0.7.0 on more than 64 workers keep the times of their exact chunks."""

import json
import shutil

import pytest

import simdist
from simdist.storage.run_reader import read_run
from tests.compat.archives import locate_fixtures
from tests.compat.make_folders import LARGE
from tests.compat.test_checkpoints import copy_run, read_json
from tests.runs import resumed_runs

call = resumed_runs.call
RELEASE = "11979342"


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(locate_fixtures(RELEASE) / "folders/large", tmp_path / "large")


def test_stored_run_retimes_to_its_stored_times(folder):
    stored = [read_json(path / "summary.json") for path in (folder / "retimed/bandwidth=1Mbit-s", folder)]
    retimed = simdist.load(folder).retime(bandwidth=["1Mbit/s", "1Gbit/s"])
    assert [run.summary["simulated_seconds"] for run in retimed] == [one["simulated_seconds"] for one in stored]


def test_stored_and_new_retimings_have_the_conditions_of_their_run(folder):
    simdist.load(folder).retime(bandwidth=["5Mbit/s"])
    run = read_run(folder)
    assert [one.conditions["network"]["exact_chunks"] for one in (run, *run.retimed)] == [True] * 3


def test_new_run_has_the_same_bytes_and_retimes_to_its_own_even_chunks(folder, tmp_path):
    stored = read_json(folder / "summary.json")
    run = simdist.run(simdist.Scenario.from_dict(LARGE), tmp_path / "new", progress=False)
    [retimed] = run.retime(bandwidth="1Gbit/s")
    assert run.summary["ledger_sha256"] == stored["ledger_sha256"]
    assert retimed.summary["simulated_seconds"] == run.summary["simulated_seconds"] > stored["simulated_seconds"]


def test_repeated_job_resumes_to_the_uninterrupted_time(tmp_path, call):
    folder = copy_run(f"{RELEASE}/large", tmp_path)
    (tmp_path / "job.yaml").write_text(json.dumps(LARGE))
    for _ in range(2):
        status, _, errors = call("run", "job.yaml", "--quiet", "--resume", f"--out={folder}")
        assert status == 0, errors
    run = simdist.load(folder)
    for one in (run, *run.retime(bandwidth="1Gbit/s")):
        assert one.summary["simulated_seconds"] == read_json(folder / "totals.json")["simulated_seconds"]


@pytest.mark.parametrize("library", ["gloo", "nccl"])
def test_stored_run_keeps_its_ideal_exchanges_with_owners(library, tmp_path):
    scenario = simdist.Scenario(
        steps=1,
        workload={"name": "teacher"},
        mesh={"shards": 4},
        optimizer={"name": "orth_dion", "lr": 0.02, "rank": 2},
        network={"topology": "star", "collectives": library},
    )
    run = simdist.run(scenario, tmp_path, progress=False)
    [ideal] = run.retime({"network.ideal_owners": True})
    environment = tmp_path / "environment.json"
    environment.write_text(json.dumps(read_json(environment) | {"format_version": 6}))
    [stored] = simdist.load(tmp_path).retime(bandwidth=scenario.network.bandwidth)
    assert stored.summary["simulated_seconds"] == ideal.summary["simulated_seconds"] != run.summary["simulated_seconds"]
