"""Runs of releases 0.6.0 to 0.8.0 with fewer same-shaped matrices than shards open and resume.

The first two stored the zero matrices that pad a stack, and 0.6.0 also counted their bytes. Stored steps must keep
their bytes.
"""

import json
import shutil

import pandas
import pytest
import torch
from safetensors.torch import load_file

import simdist
from simdist._src.base.files.yaml_io import parse_yaml
from tests.compat.archives import locate_fixtures
from tests.compat.make_interrupted import BASE, PADDED_RUNS, UNPADDED_RUNS, UNSENT_PADDING_RUNS
from tests.compat.test_checkpoints import copy_run, read_files, read_json
from tests.runs import resumed_runs

# These tests show which results the later numerics revisions keep.
pytestmark = pytest.mark.filterwarnings("ignore:Resumed under another numerics revision")
call = resumed_runs.call
RELEASE = "d2bd25c4"
FINISHED = locate_fixtures(RELEASE) / "finished"
MODEL_FILE = "model/model.safetensors"


def select_bytes(ledger, last_step):
    return ledger[ledger.step <= last_step].filter(regex="^(step|purpose|tensor|axis)$|bytes").reset_index(drop=True)


def assert_resumes_to_the_uninterrupted_results(name, parent, settings, release=RELEASE):
    folder = copy_run(f"{release}/{name}", parent)
    [checkpoint] = folder.glob("checkpoints/step-*")
    files = read_files(checkpoint)
    steps = pandas.read_parquet(folder / "steps.parquet")
    ledger = select_bytes(pandas.read_parquet(folder / "ledger.parquet"), len(steps))
    assert 0 < len(steps) < len(read_json(folder / "losses.json"))

    run = simdist.resume(folder, settings=settings, progress=False)
    assert read_files(checkpoint) == files
    # Steps that were trained again would have new wall times.
    kept = steps.filter(regex="bytes|loss|wall_seconds")
    pandas.testing.assert_frame_equal(run.steps[kept.columns][: len(steps)], kept, check_exact=True)
    [retimed] = run.retime(bandwidth="1Mbit/s")
    for one in (run, retimed):
        pandas.testing.assert_frame_equal(select_bytes(one.ledger, len(steps))[ledger.columns], ledger)

    # The runs are in float64, and a lost residual changes their results only slightly.
    assert list(run.steps.train_loss) == pytest.approx(read_json(folder / "losses.json"), rel=1e-9)
    expected = load_file(locate_fixtures(release) / "finished" / name / MODEL_FILE)
    for parameters in (run.parameters, simdist.load(folder).parameters, load_file(folder / MODEL_FILE)):
        torch.testing.assert_close(dict(parameters), expected, rtol=0, atol=1e-9)
    return run


@pytest.mark.slow
@pytest.mark.cover(1)
# A stochastic codec rounds otherwise without the padding, which numerics revision 8 announces.
@pytest.mark.parametrize("name", [name for name in PADDED_RUNS if "stochastic" not in name])
def test_resume_keeps_the_stored_bytes_and_reaches_the_released_results(name, tmp_path):
    assert_resumes_to_the_uninterrupted_results(name, tmp_path, {"engine": {"name": "inline"}})


def test_padding_share_covers_the_steps_that_did_not_record_it(tmp_path):
    folder = copy_run(f"{RELEASE}/padded-fsdp", tmp_path)
    # The release sent padding between shards with either value.
    [manifest] = folder.glob("checkpoints/*/manifest.json")
    for file in (manifest, folder / "scenario.yaml"):
        stored = read_json(file) if file is manifest else parse_yaml(file.read_text(), file.name)
        stored.get("scenario", stored)["mesh"]["send_padding"] = True
        file.write_text(json.dumps(stored))
    run = simdist.resume(folder, progress=False)
    expected = simdist.run(run.scenario, tmp_path / "new", progress=False).summary
    for summary in (run.summary, run.retime(bandwidth="1Mbit/s")[0].summary):
        assert summary["sent_bytes_total"] == expected["sent_bytes_total"]
        assert summary["padding_share"] == pytest.approx(expected["padding_share"])


def assert_resumes_to_the_released_bytes_and_time(name, parent, release):
    settings = {"engine": {"name": "inline"}} if name.endswith("-ray") else {}
    run = assert_resumes_to_the_uninterrupted_results(name, parent, settings, release)
    released = read_json(locate_fixtures(release) / "finished" / name / "summary.json")
    assert run.summary["ledger_sha256"] == released["ledger_sha256"]
    # The stored steps keep the update costs that their release declared, and the later ones have counted costs.
    fresh = simdist.run(run.scenario, parent / "fresh", progress=False)
    low, high = sorted(one["simulated_seconds"] for one in (released, fresh.summary))
    assert low * (1 - 1e-9) <= run.summary["simulated_seconds"] <= high * (1 + 1e-9)
    assert high < 1.02 * low


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("name", UNSENT_PADDING_RUNS)
def test_state_with_unsent_padding_resumes_to_the_released_results_and_bytes(name, tmp_path):
    assert_resumes_to_the_released_bytes_and_time(name, tmp_path, "11979342")


@pytest.mark.slow(quick=1)
@pytest.mark.cover(12)
@pytest.mark.parametrize(
    ("name", "release"),
    [
        (name, release)
        for name in UNPADDED_RUNS
        for release in ("a037bfff", "9063c07c", "13781ea2")
        # With the signs that ``left_factor: auto`` has since numerics revision 11, a stochastic codec rounds otherwise.
        if release != "13781ea2" or "stochastic" not in name
    ],
)
def test_state_without_padding_resumes_to_the_released_results_and_bytes(name, release, tmp_path):
    manifest = next(locate_fixtures(release).glob(f"interrupted/{name}/checkpoints/*/manifest.json"))
    assert read_json(manifest)["format"] == 6
    assert_resumes_to_the_released_bytes_and_time(name, tmp_path, release)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
@pytest.mark.cover(0)
def test_resume_on_one_actor_per_worker(tmp_path):
    run = assert_resumes_to_the_uninterrupted_results("padded-ray", tmp_path, {})
    assert run.summary["engine"] == "ray"


def test_each_actor_stored_one_worker_and_its_shard_of_the_table(tmp_path):
    folder = copy_run(f"{RELEASE}/padded-ray", tmp_path)
    manifest = read_json(folder / "checkpoints/step-00000005/manifest.json")
    assert manifest["workers"] == [[0, 1], [1, 2], [2, 3], [3, 4]]
    first, second, third, fourth = ({name for _, name in parts} for parts in manifest["parts"])
    assert first.isdisjoint(second)
    assert third == fourth != set()
    assert simdist.load(folder).parameters["table.weight"].count_nonzero() > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", PADDED_RUNS)
def test_finished_run_keeps_its_model_and_its_bytes(name, tmp_path):
    folder = shutil.copytree(FINISHED / name, tmp_path / name)
    run = simdist.load(folder)
    torch.testing.assert_close(dict(run.parameters), load_file(FINISHED / name / MODEL_FILE), rtol=0, atol=0)
    [retimed] = run.retime(bandwidth="1Mbit/s")
    assert retimed.summary["sent_bytes_total"] == read_json(FINISHED / name / "summary.json")["sent_bytes_total"]


@pytest.mark.slow
def test_run_with_resume_continues_a_stored_job(tmp_path, call):
    folder = copy_run(f"{RELEASE}/padded-hsdp", tmp_path)
    stored = list(simdist.load(folder).steps.wall_seconds)
    (tmp_path / "job.yaml").write_text(json.dumps(BASE | PADDED_RUNS["padded-hsdp"]))
    status, _, errors = call("run", "job.yaml", "--quiet", "--resume", f"--out={folder}")
    assert status == 0, errors
    steps = simdist.load(folder).steps
    assert list(steps.wall_seconds)[: len(stored)] == stored
    assert list(steps.train_loss) == pytest.approx(read_json(folder / "losses.json"), rel=1e-9)
    # A scheduler may repeat the command.
    status, _, errors = call("run", "job.yaml", "--quiet", "--resume", f"--out={folder}")
    assert status == 0, errors


@pytest.mark.parametrize("case", [f"{RELEASE}/padded-hsdp", "9063c07c/continued-padded", "13781ea2/continued-padded"])
def test_second_resume_keeps_the_padded_state(case, tmp_path):
    folder = copy_run(case, tmp_path)
    simdist.resume(folder, settings={"steps": 5, "checkpoint.every": None}, progress=False)
    run = simdist.resume(folder, settings={"steps": BASE["steps"]}, progress=False)
    assert "mesh_changes" not in run.summary
    assert list(run.steps.train_loss) == pytest.approx(read_json(folder / "losses.json"), rel=1e-9)
