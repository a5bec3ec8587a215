"""``Run`` and ``Study`` objects match their folders, and their data frames identify each run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from pandas.testing import assert_frame_equal

import simdist
from simdist.errors import InputError
from simdist.optimizers import OrthDion
from tests.frontend.api.small import scenario


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> simdist.Run:
    chosen = scenario(checkpoint={"every": 3}, diagnostics={"every": 2}, optimizer=OrthDion(lr=0.01, rank=4))
    return simdist.run(chosen, tmp_path_factory.mktemp("api") / "run", progress=False)


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> simdist.Study:
    out = tmp_path_factory.mktemp("api") / "sweep"
    return simdist.sweep(scenario(), {"optimizer.lr": [0.01, 0.1], "seed": range(2)}, out, progress=False)


@pytest.mark.slow
def test_a_run_is_what_its_folder_holds(run: simdist.Run) -> None:
    found = simdist.load(run.folder)
    assert isinstance(found, simdist.Run)
    for table in ("steps", "ledger", "diagnostics"):
        assert_frame_equal(getattr(found, table), getattr(run, table))
        assert len(getattr(run, table))
    assert found.summary == run.summary
    assert found.scenario == run.scenario
    # those here were kept in memory, those there come from the last checkpoint
    assert found.parameters.keys() == run.parameters.keys()
    assert all(torch.equal(found.parameters[name], x) for name, x in run.parameters.items())


@pytest.mark.slow
def test_parameters_that_no_folder_keeps_are_refused_with_what_to_set(study: simdist.Study) -> None:
    with pytest.raises(InputError, match=r"checkpoint\.every=6"):
        _ = study[0].parameters


@pytest.mark.slow
def test_frames_of_a_study_tell_its_runs_apart(study: simdist.Study) -> None:
    assert list(study.summary["optimizer.lr"]) == [0.01, 0.01, 0.1, 0.1]
    assert list(study.summary["seed"]) == [0, 1, 0, 1]
    assert study.summary["run"].is_unique
    for run, (_, rows) in zip(study, study.steps.groupby("run", sort=False), strict=True):
        assert_frame_equal(rows[run.steps.columns].reset_index(drop=True), run.steps)


@pytest.mark.slow
def test_methods_are_averaged_over_seeds(study: simdist.Study) -> None:
    means = study.summary.groupby("optimizer.lr")["final_val_loss"].mean()
    assert list(study.methods["final validation loss"]) == pytest.approx(list(means))
    assert list(study.methods["seeds"]) == [2, 2]


@pytest.mark.slow
def test_a_retiming_is_a_run_under_that_network(study: simdist.Study, tmp_path: Path) -> None:
    elsewhere = study[:2].retime(bandwidth=["1Mbit/s", "1Gbit/s"], latency="1ms")
    assert list(elsewhere.summary["network.bandwidth"]) == [1e6, 1e9, 1e6, 1e9]
    assert elsewhere.summary["method"].nunique() == 1
    full = simdist.run(elsewhere[0].scenario, tmp_path / "full", progress=False)
    assert_frame_equal(elsewhere[0].steps.drop(columns="wall_seconds"), full.steps.drop(columns="wall_seconds"))
    assert_frame_equal(elsewhere[0].ledger, full.ledger)


@pytest.mark.slow
def test_a_retiming_that_changes_nothing_or_more_than_time_is_refused(run: simdist.Run) -> None:
    with pytest.raises(InputError, match=r"no settings.*bandwidth="):
        run.retime()
    with pytest.raises(InputError, match=r"optimizer\.lr: retiming"):
        run.retime({"optimizer.lr": 0.1})


def test_markup_in_names_is_text(tmp_path: Path) -> None:
    found = simdist.run(scenario(steps=1), tmp_path / "<b>&", progress=False)
    assert "<b>" not in found._repr_html_()
    assert "&lt;b&gt;&amp;" in found._repr_html_()


@pytest.mark.slow
def test_a_finished_run_stays_what_it_is(run: simdist.Run) -> None:
    assert simdist.resume(run, progress=False) is run


@pytest.mark.slow
def test_a_cell_may_be_run_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    chosen = scenario(steps=1)
    assert [str(simdist.run(chosen, progress=False).folder) for _ in range(2)] == ["runs/small", "runs/small-2"]
    found = [simdist.sweep(chosen, {"seed": [0]}, progress=False) for _ in range(2)]
    assert [one[0].folder.parent.name for one in found] == ["small-sweep", "small-sweep-2"]


@pytest.mark.slow
def test_what_diverged_is_a_result_too(tmp_path: Path) -> None:
    found = simdist.sweep(
        scenario(optimizer={"name": "sgd", "lr": 1.0}), {"optimizer.lr": [0.1, 1e30]}, tmp_path / "s", progress=False
    )
    assert list(found.summary["status"]) == ["done", "diverged"]


@pytest.mark.slow
def test_a_report_is_on_the_runs_that_trained(
    study: simdist.Study, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[Any] = []
    monkeypatch.setattr(
        "simdist._src.frontend.api.reporting.write_report", lambda *given: written.append(given) or tmp_path
    )
    study[:2].retime(bandwidth="1Mbit/s").report(tmp_path / "report", target=5.0)
    [(comparison, folder, used, _)] = written
    assert [run.path for run in comparison.runs] == study[:2].folders
    assert (comparison.target.loss, folder) == (5.0, tmp_path / "report")
    assert used.rows


@pytest.mark.slow
def test_a_setting_that_only_some_runs_have_is_a_column(run: simdist.Run, study: simdist.Study) -> None:
    assert simdist.Study([run, study[0]]).summary["optimizer.rank"].fillna(0).tolist() == [4, 0]


def test_a_loss_without_a_unit_is_shown_as_a_number(tmp_path: Path) -> None:
    run = simdist.run(scenario(workload="teacher", steps=1), tmp_path / "run", progress=False)
    assert f"val loss {run.summary['final_val_loss']:.4f}," in repr(run)
