"""Interrupted runs of every checkpoint format resume. ``make_interrupted.py`` writes the fixtures."""

import hashlib
import json
import shutil

import pandas as pd
import pytest

import simdist
from simdist import Scenario
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.engines.checkpoint_state import SavedBlock
from simdist._src.runs.resume import resume, start_or_resume
from simdist._src.runs.storage.checkpoints import PADDED_FORMAT
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.training.optimizers.low_rank import left_factor
from simdist.errors import InputError
from tests.compat.archives import FIXTURES, locate_fixtures
from tests.compat.make_folders import SCHEDULE_RUNS
from tests.compat.make_interrupted import BASE, CASES, INTERRUPT_AT, LAYOUT_RUNS, NEW_STATE_RUNS

CHECKPOINT = f"checkpoints/step-{INTERRUPT_AT:08d}"
LATER_RELEASES = ("02774dd4", "f1ff3b83", "916efbae", "d2bd25c4", "11979342", "a037bfff", "9063c07c", "13781ea2")
CHECKPOINTED = [
    "b096ffa/dion-ddp",
    "b096ffa/module-adamw",
    "b096ffa/powersgd-alternate",
    "2577bf4/orth_dion-fsdp",
    "2836d68/dion-ddp",
    "2592e72/diloco",
    "2592e72/async_server",
    "2592e72/gossip",
    "57853e25/orth_dion-fsdp",
    *(f"{release}/noisy-{name}" for release in ("57853e25", *LATER_RELEASES) for name in SCHEDULE_RUNS),
    *(
        f"{release}/{name}"
        for release in LATER_RELEASES
        for name in ("orth_dion-fsdp", "demo-ddp", "sparseloco", "async_server")
    ),
    *(f"13781ea2/{name}" for name in NEW_STATE_RUNS),
]


def copy_run(case, parent):
    commit, name = case.split("/")
    return shutil.copytree(locate_fixtures(commit) / "interrupted" / name, parent / name)


def read_json(path):
    return json.loads(path.read_text())


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("[!.]*") if path.is_file()}


def assert_original_losses(run, steps=None):
    """Compare with the uninterrupted run of the version that wrote the folder."""
    losses = pd.read_parquet(run / "steps.parquet").train_loss.tolist()
    assert len(losses) == BASE["steps"]
    assert losses[:steps] == pytest.approx(read_json(run / "losses.json")[:steps], rel=1e-5)


def assert_kept_steps(steps, stored, release):
    """Compare the steps before the interruption with the stored ones, for a run that was timed as on a GPU."""
    if release == "f1ff3b83":  # resuming retimes them, because this release had another model of GPU passes
        stored = stored.drop(columns=["simulated_seconds", "compute_seconds", "exposed_comm_seconds"])
    pd.testing.assert_frame_equal(steps[stored.columns][:INTERRUPT_AT], stored, check_exact=True)


@pytest.mark.slow
@pytest.mark.parametrize("case", CHECKPOINTED)
def test_resume_continues_from_saved_state(case, tmp_path):
    run = copy_run(case, tmp_path)
    original = read_files(run / CHECKPOINT)
    resume(run, {}, False)
    assert_original_losses(run)
    assert read_files(run / CHECKPOINT) == original
    # Steps that were trained again would have new wall times.
    before, after = (pd.read_parquet(path / "steps.parquet").wall_seconds.tolist() for path in (run / CHECKPOINT, run))
    assert after[:INTERRUPT_AT] == before


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Resumed under another numerics revision")
@pytest.mark.parametrize("release", LATER_RELEASES[5:])
@pytest.mark.parametrize("name", ["buckets", "large", "continued-large"])
@pytest.mark.usefixtures("released_cpu_core")
def test_resume_reaches_the_released_bytes_and_time(name, release, tmp_path):
    folder = copy_run(f"{release}/{name}", tmp_path)
    stored = pd.read_parquet(folder / "steps.parquet").simulated_seconds
    run = simdist.resume(folder, progress=False)
    assert list(run.steps.simulated_seconds[: len(stored)]) == pytest.approx(list(stored), rel=1e-9)
    assert list(run.steps.train_loss) == pytest.approx(read_json(run.folder / "losses.json"), rel=1e-5)
    totals = read_json(run.folder / "totals.json")
    if name == "buckets":  # the later steps count Orth-Dion's update, and its release declared other work
        totals["simulated_seconds"] = run.summary["simulated_seconds"]
    [retimed] = run.retime(bandwidth="1Gbit/s")
    for summary in (run.summary, retimed.summary):
        assert {key: summary[key] for key in totals} == pytest.approx(totals, rel=1e-9)


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(
    ("case", "changes"),
    [
        ("b096ffa/dion-ddp", {"mesh.replicas": 1, "accumulate": 2}),
        ("b096ffa/module-adamw", {"mesh.replicas": 2, "workload.batch": 1}),
        ("2577bf4/orth_dion-fsdp", {"mesh.replicas": 2, "mesh.shards": 1}),
        pytest.param("a037bfff/orth_dion-fsdp", {"mesh.replicas": 2, "mesh.shards": 1}, marks=pytest.mark.slow),
    ],
)
def test_resume_on_another_mesh(case, changes, tmp_path):
    run = copy_run(case, tmp_path)
    resume(run, changes | {"steps": 5}, False)
    resume(run, {"steps": 7}, False)
    assert_original_losses(run)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("release", LATER_RELEASES[1:])
def test_zero1_run_resumes_with_the_residuals_of_its_recipe(release, tmp_path, monkeypatch):
    run = copy_run(f"{release}/zero1-recipe", tmp_path)
    shutil.copytree(FIXTURES / "corpus", tmp_path / "tests/compat/fixtures/corpus")
    monkeypatch.chdir(tmp_path)
    # Quantized factors round by the signs of their columns, so the run continues with the releases' QR.
    monkeypatch.setattr(left_factor, "cholesky_qr", left_factor.orthonormalize)
    before = pd.read_parquet(run / CHECKPOINT / "steps.parquet")
    resume(run, {}, False)
    steps = pd.read_parquet(run / "steps.parquet")
    assert_kept_steps(steps, before, release)
    # The run is in float64, and a lost residual changes its losses only slightly.
    assert steps.train_loss.tolist() == pytest.approx(read_json(run / "losses.json"), rel=1e-8)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("release", LATER_RELEASES[6:])
@pytest.mark.parametrize("name", LAYOUT_RUNS)
def test_resume_keeps_the_layouts_of_the_weights(name, release, tmp_path):
    run = copy_run(f"{release}/{name}", tmp_path)
    assert (run / "checkpoints").exists()
    resume(run, {}, False)
    assert_original_losses(run)


@pytest.mark.slow
def test_event_driven_run_without_checkpoint_restarts(tmp_path):
    run = copy_run("b096ffa/async_server", tmp_path)
    assert not (run / "checkpoints").exists()
    resume(run, {}, False)
    assert_original_losses(run)


@pytest.mark.slow
@pytest.mark.parametrize("every", [None, 5])
def test_second_resume_does_not_warn_again(every, tmp_path, capsys):
    run = copy_run("b096ffa/dion-ddp", tmp_path)
    resume(run, {"steps": 5, "checkpoint.every": every}, False)
    assert capsys.readouterr().err.count("numerics revision") == 1
    formats = [read_json(path)["format"] for path in sorted(run.glob("checkpoints/*/manifest.json"))]
    assert formats == ([1, PADDED_FORMAT] if every else [1])
    resume(run, {"steps": 7}, False)
    output = capsys.readouterr().err
    assert "numerics revision" not in output
    assert [one["after_step"] for one in read_json(run / "environment.json")["numerics_changes"]] == [INTERRUPT_AT]
    assert_original_losses(run)


def test_changed_optimizer_keeps_parameters_and_says_so(tmp_path, capsys):
    run = copy_run("b096ffa/adadion_v3-narrow", tmp_path)
    resume(run, {}, False)
    assert_original_losses(run, INTERRUPT_AT + 1)
    assert "matrices.0" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", ["demo-ddp", "sparseloco", "subspace"])
def test_corrected_method_resumes_and_records_the_revision(name, tmp_path, capsys):
    run = copy_run(f"57853e25/{name}", tmp_path)
    resume(run, {}, False)
    assert_original_losses(run, INTERRUPT_AT + 1)
    assert "numerics revision 3" in capsys.readouterr().err
    assert [one["after_step"] for one in read_json(run / "environment.json")["numerics_changes"]] == [INTERRUPT_AT]


def test_blocks_of_several_actors(tmp_path):
    run = copy_run("b096ffa/module-adamw", tmp_path)
    folder = run / CHECKPOINT
    manifest = read_json(folder / "manifest.json") | {"workers": [[0, 1], [1, 2]]}
    for index, state in enumerate(SavedBlock.from_bytes((folder / "block-0.pt").read_bytes()).states):
        data = SavedBlock(range(index, index + 1), "workers", [state]).to_bytes()
        (folder / f"block-{index}.pt").write_bytes(data)
        manifest["files"][f"block-{index}.pt"] = [len(data), hashlib.sha256(data).hexdigest()]
    (folder / "manifest.json").write_text(json.dumps(manifest))
    resume(run, {}, False)
    assert_original_losses(run)


@pytest.mark.parametrize("case", ["b096ffa/dion-ddp", "2836d68/dion-ddp"])
def test_edited_scenario_is_rejected_without_changes(case, tmp_path):
    run = copy_run(case, tmp_path)
    path = run / "scenario.yaml"
    path.write_text(path.read_text().replace("lr: 0.02", "lr: 0.03"))
    original = read_files(run)
    with pytest.raises(InputError, match=r"scenario\.yaml|optimizer\.lr"):
        resume(run, {}, False)
    assert read_files(run) == original


@pytest.mark.parametrize(("release", "is_retimed"), [("11979342", True), ("9063c07c", False)])
def test_resume_says_if_the_timing_model_has_changed_the_completed_steps(release, is_retimed, tmp_path, capsys):
    run = copy_run(f"{release}/large", tmp_path)
    assert read_run(run).has_former_times
    resume(run, {}, False)
    assert capsys.readouterr().err.count("current timing model") == is_retimed
    assert not read_run(run).has_former_times


def test_repeated_job_resumes_with_the_settings_that_the_user_wrote(tmp_path):
    run = copy_run("9063c07c/orth_dion-fsdp", tmp_path)
    scenario = Scenario.from_dict(BASE | CASES["orth_dion-fsdp"])
    assert start_or_resume(scenario, run, progress=False)
    assert_original_losses(run)
    assert not start_or_resume(scenario, run, progress=False)  # now in the current format


@pytest.mark.parametrize("key", ["now", "lag"])
def test_resume_under_the_same_timing_model_allows_only_for_rounding(key, tmp_path, monkeypatch):
    scenario = Scenario.from_dict(BASE | CASES["orth_dion-fsdp"])
    stopped = simdist.run(scenario, tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 2).folder
    read_state = LockstepClock.state.fget

    def resume_with_error(error):
        def shift(clock):
            state = read_state(clock)
            seconds = error * state["now"]
            shifted = {"now": state["now"] + seconds, "lag": [lag + seconds for lag in state["lag"]]}
            return state | {key: shifted[key]}

        monkeypatch.setattr(LockstepClock, "state", property(shift))
        return simdist.resume(shutil.copytree(stopped, tmp_path / str(error)), progress=False)

    assert resume_with_error(1e-14).summary["status"] == "done"
    with pytest.raises(InputError, match="simulated times"):
        resume_with_error(1e-6)


def test_reordered_corpus_resumes_unless_edited(tmp_path, monkeypatch, capsys):
    run = copy_run("b096ffa/corpus", tmp_path)
    corpus = shutil.copytree(FIXTURES / "corpus", tmp_path / "tests/compat/fixtures/corpus")
    monkeypatch.chdir(tmp_path)
    (corpus / "e.txt").write_text("more text")
    with pytest.raises(InputError, match="sha256"):
        resume(run, {}, False)
    (corpus / "e.txt").unlink()
    for steps in (5, 7):
        resume(run, {"steps": steps}, False)
    assert capsys.readouterr().err.count("validation split") == 1
    assert_original_losses(run, INTERRUPT_AT)
