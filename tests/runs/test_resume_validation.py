"""Which settings may change on resume; a rejected change leaves the run folder untouched."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from simdist._src.runs.storage.checkpoints import FORMAT
from simdist._src.runs.storage.config_diff import flatten_config
from tests.runs.resumed_runs import STEPS, Call, call, copy_of, cut, prepared, same_run, summary, whole

__all__ = ["call", "copy_of", "whole"]  # fixtures

MODEL = """
import torch
def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 2))
def data():
    draw = torch.Generator().manual_seed(0)
    return torch.utils.data.TensorDataset(torch.randn(64, 4, generator=draw), torch.randint(2, (64,), generator=draw))
"""


def edit(folder: Path, **changes: Any) -> None:
    """Change keys of a run's scenario.yaml by hand; ``__`` stands for a dot."""
    file = folder / "scenario.yaml"
    data = parse_yaml(file.read_text(), "a test")
    for key, value in changes.items():
        *outer, last = key.split("__")
        inner = data
        for part in outer:
            inner = inner[part]
        assert last in inner
        inner[last] = value
    file.write_text(dump_yaml(data))


def contents(folder: Path) -> dict[str, str]:
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "by_hand"),
    [
        ({"steps": 9}, True),
        ({"steps": 5}, False),
        ({"name": "renamed"}, True),
        ({"label": "top-1 %"}, False),
        ({"network__bandwidth": "3Mbit/s", "overlap": {"policy": "none"}}, True),
    ],
    ids=str,
)
def test_a_run_goes_on_as_if_it_had_begun_with_what_may_change(
    call: Call, whole: Path, tmp_path: Path, changes: dict[str, Any], by_hand: bool
) -> None:
    typed = [f"--set={key.replace('__', '.')}={json.dumps(value)}" for key, value in changes.items()]
    assert call("run", tmp_path / "scenario.yaml", "--quiet", "--out", "straight", *typed)[0] == 0
    folder = cut(whole, "cut", 4)
    if by_hand:
        edit(folder, **changes)
    status, _, news = call("resume", folder, "--quiet", *([] if by_hand else typed))
    assert status == 0, news
    assert "resuming after step 4" in news
    same_run(tmp_path / "straight", folder)


@pytest.mark.slow
def test_a_finished_run_goes_further(call: Call, whole: Path, tmp_path: Path) -> None:
    assert call("run", tmp_path / "scenario.yaml", "--quiet", "--out", "straight", f"--set=steps={STEPS + 3}")[0] == 0
    status, _, news = call("resume", whole, "--quiet", f"--set=steps={STEPS + 3}")
    assert status == 0
    assert "resuming after step 6" in news
    same_run(tmp_path / "straight", whole)
    # nor is it thrown away where it cannot
    shutil.rmtree(whole / "checkpoints")
    before = contents(whole)
    status, _, news = call("resume", whole, "--set=steps=99")
    assert status == 2
    assert re.search(r"steps: got 99 .*without a checkpoint", news)
    assert contents(whole) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"optimizer__lr": 0.5}, r"optimizer\.lr was 0\.05 .* 0\.5\b"),
        ({"seed": 9, "optimizer__rank": 1}, r"seed was 0 .* 9; optimizer\.rank was 2 .* 1\b"),
        ({"mesh__shards": 1}, r"global batch .* was \d+ .*workload\.batch=\d+"),
        ({"steps": 4}, r"steps was 7 .* 4\b.*already done"),
    ],
)
def test_another_run_is_told_by_its_keys_and_costs_nothing(
    call: Call, whole: Path, changes: dict[str, Any], message: str
) -> None:
    folder = cut(whole, "cut", 4)
    edit(folder, **changes)
    before = contents(folder)
    status, _, news = call("resume", folder, "--quiet")
    assert status == 2
    assert re.search(message, news), news
    assert "Nothing was changed" in news
    assert contents(folder) == before


@pytest.mark.slow
def test_steps_that_learning_rates_depend_on_cannot_change(call: Call, tmp_path: Path) -> None:
    decaying = prepared(tmp_path, lr_schedule={"shape": "cosine"})
    assert call("run", decaying, "--quiet", "--out", "whole")[0] == 0
    status, _, news = call("resume", cut(tmp_path / "whole", "cut", 4), "--set=steps=9")
    assert status == 2
    assert re.search(r"steps was 7 .* 9: lr_schedule\.shape 'cosine'", news)


def test_a_checkpoint_of_another_version_ends_the_attempt(call: Call, whole: Path) -> None:
    folder = cut(whole, "cut", 6)
    for manifest in folder.glob("checkpoints/*/manifest.json"):
        manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "format": 99}))
    before = contents(folder)
    status, _, news = call("resume", folder)
    assert status == 2
    assert f"format 99, expected {FORMAT}" in news
    assert "Nothing was changed" in news
    assert contents(folder) == before


@pytest.mark.slow
def test_new_checkpoints_outlive_torn_ones(call: Call, whole: Path) -> None:
    folder = cut(whole, "cut", 6)
    for manifest in folder.glob("checkpoints/*/manifest.json"):
        manifest.write_text("")
    status, _, news = call("resume", folder, "--quiet", "--set=checkpoint.keep=1", "--set=steps=5")
    assert status == 0
    assert "restarting from step 1" in news
    assert [path.name for path in (folder / "checkpoints").iterdir()] == ["step-00000004"], "not the torn one of step 6"
    assert "resuming after step 4" in call("resume", folder, "--quiet", f"--set=steps={STEPS}")[2]
    assert summary(folder)["params_sha256"] == summary(whole)["params_sha256"]


def test_folders_of_others_behind_links_stay(call: Call, whole: Path, tmp_path: Path) -> None:
    folder = cut(whole, "cut", 4)
    (tmp_path / "mine" / "step-1000").mkdir(parents=True)
    (folder / "checkpoints").rename(tmp_path / "mine" / "kept")
    (folder / "checkpoints").symlink_to(tmp_path / "mine")
    status, _, news = call("resume", folder, "--quiet")
    assert status == 2
    assert re.search(r"checkpoints'.*symlink", news)
    assert (tmp_path / "mine" / "step-1000").is_dir()


@pytest.mark.slow
def test_a_run_whose_folder_is_moved_writes_into_no_other(
    call: Call, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from simdist._src.runs.session import Session

    real = Session.add_row

    def moving(self: Session, step_bytes: int, row: dict[str, Any]) -> None:
        real(self, step_bytes, row)
        if row["step"] == 3:
            (tmp_path / "run").rename(tmp_path / "moved")
            (tmp_path / "run").mkdir()  # of the next run

    with monkeypatch.context() as patch:
        patch.setattr(Session, "add_row", moving)
        status, _, news = call("run", prepared(tmp_path), "--quiet", "--out", "run")
    assert status == 3
    assert "run was moved" in news
    assert list((tmp_path / "run").iterdir()) == []
    assert "resuming after step 2" in call("resume", "moved", "--quiet")[2]
    assert summary(tmp_path / "moved")["status"] == "done"


@pytest.mark.slow
def test_a_finished_run_that_goes_further_is_unfinished_until_it_ends(
    call: Call, whole: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from simdist._src.runs import driver

    def killed(*_: Any) -> None:
        raise SystemError

    monkeypatch.setattr(driver.LockstepRecord, "add", killed)
    monkeypatch.setattr("simdist._src.runs.runner.Session.save", killed)
    assert call("resume", whole, "--quiet", "--set=steps=99")[0] == 3
    assert not (whole / "summary.json").exists()


@pytest.mark.slow
def test_data_and_code_may_move_but_not_change(call: Call, tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "mine.py").write_text(MODEL)
    workload = {"name": "module", "model": "old/mine.py:model", "dataset": "old/mine.py:data", "batch": 4}
    scenario = {
        "workload": {**workload, "loss": "torch.nn.functional:cross_entropy"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "steps": 6,
    }
    (tmp_path / "scenario.yaml").write_text(dump_yaml({**scenario, "checkpoint": {"every": 2, "keep": 9}}))
    status, _, news = call("run", tmp_path / "scenario.yaml", "--quiet", "--out", "whole", "--trust")
    assert status == 0, news
    folder = cut(tmp_path / "whole", "cut", 4)
    as_it_was = cut(tmp_path / "whole", "changed", 4)
    file = folder / "scenario.yaml"
    file.write_text(file.read_text().replace("/old/", "/new/"))
    assert "/new/" in str(flatten_config(parse_yaml(file.read_text(), "a test"))["workload.model"])
    status, _, news = call("resume", folder, "--quiet")
    assert status == 0, news
    assert summary(folder)["params_sha256"] == summary(tmp_path / "whole")["params_sha256"]
    (tmp_path / "old" / "mine.py").write_text(MODEL + "# a remark")
    status, _, news = call("resume", as_it_was, "--quiet")
    assert status == 0, news
    assert f"warning: {tmp_path}/old/mine.py has changed" in news
    # who reads the results later learns of it, too
    changes = json.loads((as_it_was / "environment.json").read_text())["code_changes"]
    assert changes == [{"after_step": 4, "files": [f"{tmp_path}/old/mine.py"]}]
    assert "changed user code" in call("report", as_it_was)[2]


@pytest.mark.slow
def test_retimings_of_before_a_run_went_further_are_not_shown_as_its_own(call: Call, whole: Path) -> None:
    assert call("retime", whole, "--over=network.bandwidth=1Mbit/s,1Gbit/s")[0] == 0
    assert call("resume", whole, "--quiet", f"--set=steps={STEPS + 3}")[0] == 0
    status, _, news = call("report", whole)
    assert status == 0, news
    assert "Retimings made before" in news
    assert call("retime", whole, "--over=network.bandwidth=1Mbit/s,1Gbit/s")[0] == 0
    assert "Retimings made before" not in call("report", whole)[2]


@pytest.mark.slow
def test_a_run_that_begins_anew_by_another_seed_says_so_everywhere(call: Call, whole: Path) -> None:
    shutil.rmtree(whole / "checkpoints")
    (whole / "summary.json").unlink()
    edit(whole, seed=5)
    assert call("resume", whole, "--quiet")[0] == 0
    assert json.loads((whole / "environment.json").read_text())["seed"] == 5
