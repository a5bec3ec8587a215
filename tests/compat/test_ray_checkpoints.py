"""A Ray run with ``overlap.policy: dataflow`` resumes from its actors' files of each release since 0.5.0."""

import pytest

import simdist
from tests.compat.test_checkpoints import copy_run, read_files, read_json

CHECKPOINT = "checkpoints/step-00000005"
FORMATS = {"916efbae": 5, "d2bd25c4": 5, "11979342": 5, "a037bfff": 6, "9063c07c": 6, "13781ea2": 6}

# These tests show that the later numerics revisions keep the results of this run.
pytestmark = [
    pytest.mark.parametrize("release", FORMATS),
    pytest.mark.filterwarnings("ignore:Resumed under another numerics revision"),
]


@pytest.fixture
def folder(release, tmp_path):
    return copy_run(f"{release}/ray-dataflow", tmp_path)


@pytest.mark.slow
def test_actors_have_their_own_files_and_share_the_large_tensors(folder, release):
    manifest = read_json(folder / CHECKPOINT / "manifest.json")
    assert manifest["format"] == FORMATS[release]
    assert manifest["workers"] == [[0, 2], [2, 4]]
    first, second = ({name for _, name in parts} for parts in manifest["parts"])
    assert first == second != set()
    assert simdist.load(folder).parameters["table.weight"].count_nonzero() > 0


def assert_resumes_to_the_uninterrupted_results(folder, settings):
    stored = simdist.load(folder).steps
    files = read_files(folder / CHECKPOINT)
    run = simdist.resume(folder, settings=settings, progress=False)
    # Steps that were trained again would have new wall times. Simulated times follow the current timing model.
    kept = stored.filter(regex="^(step|.*loss|.*bytes.*|wall_seconds)$")
    assert run.steps[kept.columns][: len(stored)].equals(kept)
    assert read_files(folder / CHECKPOINT) == files
    # The run is in float64, and a lost residual changes its losses only slightly.
    assert list(run.steps.train_loss) == pytest.approx(read_json(folder / "losses.json"), rel=1e-9)
    totals = read_json(folder / "totals.json")
    [retimed] = run.retime(bandwidth="1Gbit/s")
    # The stored total comes from the former model of contention, and from declared costs of compression.
    assert run.summary["simulated_seconds"] == pytest.approx(totals["simulated_seconds"], rel=1e-3)
    totals["simulated_seconds"] = run.summary["simulated_seconds"]
    for summary in (run.summary, retimed.summary):
        assert {key: summary[key] for key in totals} == pytest.approx(totals, rel=1e-9)
        assert summary["hidden_comm_seconds_per_step"] > 0


@pytest.mark.slow
def test_resume_in_one_process(folder):
    assert_resumes_to_the_uninterrupted_results(folder, {"engine": {"name": "inline"}})


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.usefixtures("warm_actors")
def test_resume_on_actors(folder):
    assert_resumes_to_the_uninterrupted_results(folder, {})
    assert simdist.load(folder).summary["engine"] == "ray"
