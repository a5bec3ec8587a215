"""Stored runs resume with the order of data, the validation set and the precision that their release gave them."""

import shutil
from pathlib import Path

import pytest

import simdist
from tests.compat.archives import locate_fixtures
from tests.compat.make_corpora import CORPORA
from tests.compat.make_interrupted import CORPUS_RUNS
from tests.compat.test_checkpoints import copy_run, read_json

RELEASE = "13781ea2"
pytestmark = pytest.mark.filterwarnings("ignore::simdist._src.runs.storage.numerics.NumericsWarning")


@pytest.fixture
def folder(name, tmp_path, monkeypatch):
    """Copy a run and its inputs, and make the tokenizer's path absolute, as the release stored it."""
    shutil.copytree(locate_fixtures(RELEASE) / CORPORA, tmp_path / CORPORA)
    monkeypatch.chdir(tmp_path)
    run = copy_run(f"{RELEASE}/{name}", tmp_path)
    for file in (run / "scenario.yaml", run / "environment.json", *run.glob("checkpoints/*/manifest.json")):
        file.write_text(file.read_text().replace(f"./{CORPORA}", str(Path(CORPORA).resolve())))
    return run


def assert_released_results(run, stored):
    assert list(run.steps.train_loss) == pytest.approx(read_json(stored / "losses.json"), rel=1e-5)
    validated = run.steps.set_index("step").val_loss.dropna().rename(str).to_dict()
    assert validated == pytest.approx(read_json(stored / "val_losses.json"), rel=1e-5)
    assert run.summary["sent_bytes_total"] == read_json(stored / "totals.json")["sent_bytes_total"]


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("name", CORPUS_RUNS)
def test_resume_reaches_the_released_losses_and_bytes(folder):
    assert_released_results(simdist.resume(folder, progress=False), folder)


@pytest.mark.slow
@pytest.mark.parametrize("name", CORPUS_RUNS)
def test_rerun_repeats_the_released_losses_and_bytes(folder):
    assert_released_results(simdist.run(folder, "again", progress=False), folder)
