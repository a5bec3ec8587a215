"""Trackers never affect a run's results, even if they fail or hang."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import InputError, RunError, format_install_command
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.tracking import async_logger, chosen, trackers
from tests.frontend.api.small import scenario
from tests.runs.resumed_runs import Call, call
from tests.runs.tracking.custom_trackers import Remembers

__all__ = ["call"]

OWN = "tests.runs.tracking.custom_trackers"


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> simdist.Run:
    run = simdist.run(scenario(), tmp_path_factory.mktemp("runs") / "first", progress=False)
    assert isinstance(run, simdist.Run)
    return run


@pytest.fixture(autouse=True)
def runs() -> list[Remembers]:
    Remembers.runs.clear()
    return Remembers.runs


@pytest.mark.slow
@pytest.mark.parametrize(
    "failures",
    [
        {
            "NoLogin": "PermissionError: wrong key",
            "FullDisk": "OSError: no space",
            "ServerGone": "ConnectionError",
            "Leaves": "SystemExit: no account",
        },
        {"Hangs": "no response for 0.2 s"},
    ],
    ids=["raise", "hang"],
)
def test_a_tool_that_fails_costs_one_line(
    failures: dict[str, str],
    finished: simdist.Run,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(async_logger, "PATIENCE", 0.2)
    names = [f"{OWN}:{name}" for name in failures]
    run = simdist.run(scenario(), tmp_path / "run", track=names, progress=False)
    assert {key: run.summary[key] for key in ("status", "steps", "params_sha256", "ledger_sha256")} == {
        key: finished.summary[key] for key in ("status", "steps", "params_sha256", "ledger_sha256")
    }
    assert (run.folder / "scenario.yaml").read_text() == (finished.folder / "scenario.yaml").read_text()
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == len(names)
    for line, name, why in zip(lines, names, failures.values(), strict=True):
        assert f"{name} failed ({why})" in line
        assert f"`simdist export {run.folder} --to {name}`" in line
    with pytest.raises(RunError, match=rf"export .*{names[0]}"):
        simdist.export(run, to=names)


@pytest.mark.slow
def test_a_run_that_goes_on_is_brought_from_its_first_step(tmp_path: Path, runs: list[Remembers]) -> None:
    own = f"{OWN}:Remembers"
    run = simdist.run(scenario(label="Mine"), tmp_path / "run", on_step=lambda row: row["step"] == 2, track=own)
    simdist.resume(run, track=own, progress=False)
    first, second = runs
    assert (first.run.name, first.run.group, first.steps, first.summary["status"]) == ("Mine", "", [1, 2], "stopped")
    assert (second.steps, second.summary["status"]) == ([1, 2, 3, 4, 5, 6], "done")


def test_runs_of_a_sweep_are_brought_once_as_they_end(
    call: Call, finished: simdist.Run, tmp_path: Path, runs: list[Remembers]
) -> None:
    command = ["sweep", finished.folder / "scenario.yaml", "--set", "steps=2", "--out", tmp_path / "rates", "--quiet"]
    assert call(*command, "--over", "optimizer.lr=0.01", "--track", f"{OWN}:Remembers")[0] == 0
    assert [(one.run.name, one.run.group, one.steps) for one in runs] == [("lr=0.01", "rates", [1, 2])]
    assert call(*command, "--over", "optimizer.lr=0.01", "--track", f"{OWN}:Remembers")[0] == 0
    assert len(runs) == 1
    assert call("export", tmp_path / "rates", "--to", f"{OWN}:Remembers")[0] == 0
    assert len(runs) == 2


@pytest.mark.slow
def test_runs_of_a_study_are_brought_with_its_trials_in_one_group(
    call: Call, tmp_path: Path, runs: list[Remembers]
) -> None:
    base = scenario(steps=2).to_dict()
    tuning = {"over": {"optimizer.lr": [0.01, 0.02]}, "seeds": [7], "trials": 2}
    given = {"name": "mine", "base": base, "methods": {"one": {}}, "tuning": tuning, "seeds": [0]}
    wanted = validate_settings(StudySettings, given)
    simdist.study(wanted, tmp_path / "mine", track=f"{OWN}:Remembers", progress=False)
    assert {one.run.group for one in runs} == {"mine"}
    *trials, last = [one.run.name for one in runs]
    assert sorted(trials) == ["one,lr=0.01,seed=7", "one,lr=0.02,seed=7"]
    assert last == "one,seed=0"
    # the command line does the same; what has ended is not brought again
    assert call("study", tmp_path / "mine", "--track", f"{OWN}:Remembers", "--quiet")[0] == 0
    assert len(runs) == 3


@pytest.mark.slow
def test_trials_of_a_tuning_are_brought(
    call: Call, finished: simdist.Run, tmp_path: Path, runs: list[Remembers]
) -> None:
    given = ["--over", "optimizer.lr=0.01,0.02", "--seeds=7", "--trials=2", "--out", tmp_path / "rates", "--quiet"]
    found = call("tune", finished.folder / "scenario.yaml", "--set", "steps=2", *given, "--track", f"{OWN}:Remembers")
    assert found[0] == 0, found
    assert [(one.run.group, one.steps) for one in runs] == [("rates", [1, 2])] * 2


@pytest.mark.parametrize("name", trackers.names())
def test_a_missing_package_is_named_with_its_extra(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(InputError, match=re.escape(format_install_command(name))):
        chosen(name)


def test_a_folder_of_its_name_is_no_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """W&B and others write to folders called like themselves, where Python looks for packages, too."""
    (tmp_path / "folder_without_code").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(InputError, match="not installed"):
        chosen(f"{OWN}:NotInstalled")


@pytest.mark.slow
def test_an_unknown_tool_is_refused_before_anything_is_run(call: Call, finished: simdist.Run, tmp_path: Path) -> None:
    status, _, told = call("run", finished.folder / "scenario.yaml", "--track", "tensorbord", "--out", tmp_path / "new")
    assert status == 2
    assert "Did you mean 'tensorboard'?" in told
    assert not (tmp_path / "new").exists()
