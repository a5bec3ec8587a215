"""A run on the default corpus, which is the standard library of its Python, resumes under another Python."""

import pytest

import simdist
from simdist._src.models.data import corpus_loading
from simdist.errors import InputError

SCENARIO = {
    "steps": 4,
    "workload": {"name": "byte_gpt", "width": 8, "depth": 1, "heads": 1, "context": 8, "validation_batches": 1},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "checkpoint": {"every": 2},
}


@pytest.fixture
def use_library(monkeypatch):
    def use(folder):
        monkeypatch.setenv("SIMDIST_STDLIB", str(folder))
        corpus_loading._load_sources.cache_clear()

    yield use
    corpus_loading._load_sources.cache_clear()


@pytest.fixture
def library(tmp_path):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "os.py").write_text("".join(f"x{at} = {at}\n" for at in range(500)))
    return tmp_path / "lib"


def test_a_run_resumes_with_the_library_that_it_started_on(tmp_path, use_library, library):
    use_library(library)
    scenario = simdist.Scenario.from_dict(SCENARIO)
    whole = simdist.run(scenario, tmp_path / "whole", progress=False)
    started = simdist.run(scenario, tmp_path / "started", steps=2, progress=False)
    use_library("")
    with pytest.raises(InputError, match=r"data has changed.*expected SIMDIST_STDLIB to name"):
        simdist.resume(started.folder, settings={"steps": 4}, progress=False)
    use_library(library)
    resumed = simdist.resume(started.folder, settings={"steps": 4}, progress=False)
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]


def test_a_sweep_is_repeated_with_the_library_that_it_started_on(tmp_path, use_library, library):
    def repeat():
        sweep = simdist.Sweep(base=simdist.Scenario.from_dict(SCENARIO), over={"seed": [0]})
        return [run.summary for run in simdist.sweep(sweep, out=tmp_path / "sweep", progress=False)]

    use_library(library)
    summaries = repeat()
    use_library("")
    with pytest.raises(InputError, match=r"data has changed.*expected SIMDIST_STDLIB to name"):
        repeat()
    use_library(library)
    assert repeat() == summaries


def test_a_folder_that_is_no_library_is_refused(tmp_path, use_library):
    use_library(tmp_path)
    with pytest.raises(InputError, match=r"SIMDIST_STDLIB: .* expected a folder with os\.py"):
        corpus_loading.load_corpus("stdlib")
