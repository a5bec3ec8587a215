"""Rerunning a changed study in its old folder reuses the runs that are still valid and rejects stale ones."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from simdist._src.extras.studies.loading import find_study_folder
from simdist._src.extras.studies.preflight import StudyEstimate
from simdist._src.extras.studies.study import run_study
from simdist._src.reports.compare.comparison import compare
from simdist._src.runs.storage.atomic import remove_path
from simdist.errors import InputError
from tests.extras.studies.test_study import SCENARIO, study
from tests.runs.test_resume_validation import contents

PLAIN: dict[str, Any] = {"methods": {"SGD": {}, "bf16": {"wire.grads": "bf16"}}, "tuning": None, "seeds": [0, 1]}


@pytest.fixture(scope="module")
def done(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a finished study."""
    out = tmp_path_factory.mktemp("studies") / "out"
    run_study(study(**PLAIN), out)
    return out


def test_runs_are_not_reused_after_a_file_of_their_settings_was_edited(tmp_path: Path) -> None:
    (profile := tmp_path / "profile.yaml").write_text("forward: 1ms")
    settings = study(methods={"SGD": {"compute.profile": str(profile)}}, tuning=None, seeds=[0], networks={})
    run_study(settings, tmp_path / "out")
    assert [outcome.status for outcome in run_study(settings, tmp_path / "out")] == ["skipped"]
    profile.write_text("forward: 2ms")
    with pytest.raises(InputError, match=r"the file of compute\.profile was edited"):
        run_study(settings, tmp_path / "out")
    assert any("was edited after the run" in notice for notice in compare([tmp_path / "out"]).notices())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"base": {**SCENARIO, "steps": 5}}, r"4 runs .*\(steps 6, now 5\).*`rm -r( \S+){4}`"),
        ({"methods": {"SGD": {}, "bf16": {"wire.grads": "fp16"}}}, r"2 runs .*wire.grads 'bf16', now 'fp16'"),
        ({"methods": {"SGD": {}}}, r": bf16,seed=0, bf16,seed=1;.*`rm -r \S+bf16,seed=0 \S+bf16,seed=1`"),
        ({"seeds": [1]}, r"no longer .*: SGD,seed=0, bf16,seed=0;"),
    ],
)
def test_runs_that_are_no_longer_the_studys_are_named_at_once(
    done: Path, changes: dict[str, Any], message: str
) -> None:
    before = contents(done)
    with pytest.raises(InputError, match=message):
        run_study(study(**{**PLAIN, **changes}), done)
    assert contents(done) == before


@pytest.mark.slow
def test_a_study_killed_while_a_runs_folder_was_made_goes_on(done: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    shutil.copytree(done, out)
    run = out / "runs" / "SGD,seed=1"
    for file in run.iterdir():
        if file.name != "scenario.yaml":
            remove_path(file)
    (run / ".simdist-begun").touch()
    outcomes = run_study(study(**PLAIN), out)
    assert [one.status for one in outcomes] == ["skipped", "done", "skipped", "skipped"]


@pytest.mark.slow
def test_a_study_that_ended_while_another_was_rehearsed_stays(
    done: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "out"

    def meanwhile(*_: Any) -> StudyEstimate:
        shutil.copytree(done, out)
        return StudyEstimate((0, 0), (0.0, 0.0))

    monkeypatch.setattr("simdist._src.extras.studies.study.rehearse", meanwhile)
    with pytest.raises(InputError, match=r"earlier version.*steps 6, now 5"):
        run_study(study(**{**PLAIN, "base": {**SCENARIO, "steps": 5}}), out)
    assert contents(out) == contents(done)


@pytest.mark.slow
def test_a_study_may_grow(done: Path) -> None:
    methods = {**PLAIN["methods"], "fp16": {"wire.grads": "fp16"}}
    outcomes = run_study(study(**{**PLAIN, "methods": methods}), done)
    assert [one.status for one in outcomes] == ["skipped"] * 4 + ["done"] * 2


@pytest.mark.slow
def test_a_tuned_place_in_a_list_may_differ_and_its_neighbour_may_not(tmp_path: Path) -> None:
    def statuses(second: float) -> set[str]:
        methods = {"AdamW": {"optimizer": {"name": "adamw", "lr": 0.01, "betas": [0.9, second]}}}
        tuning = {"over": {"optimizer.betas.0": [0.5, 0.75]}, "seeds": [100], "trials": 2}
        wanted = study(**{**PLAIN, "methods": methods, "tuning": tuning})
        return {one.status for one in run_study(wanted, tmp_path / "out")}

    assert (statuses(0.95), statuses(0.95)) == ({"done"}, {"skipped"})
    with pytest.raises(InputError, match=r"optimizer\.betas\.1 0\.95, now 0\.99"):
        statuses(0.99)


@pytest.mark.slow
def test_a_studys_folder_is_where_it_goes_on(done: Path) -> None:
    assert find_study_folder(str(done)) == done
    assert find_study_folder(str(done), quick=True) is None
    assert find_study_folder(str(done / "study.yaml")) is None


@pytest.mark.slow
def test_a_method_that_diverges_at_once_is_a_result(tmp_path: Path) -> None:
    methods = {"SGD": {}, "wild": {"optimizer.lr": 1e30}}
    outcomes = run_study(study(**{**PLAIN, "methods": methods, "seeds": [0]}), tmp_path / "out")
    assert [one.summary["status"] for one in outcomes] == ["done", "diverged"]
