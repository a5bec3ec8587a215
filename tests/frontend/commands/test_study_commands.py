"""``simdist tune`` and ``simdist study``: study files, study folders and ``--quick``."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.files.yaml_io import dump_yaml, parse_yaml
from tests.extras.studies.test_study import SCENARIO, STUDY
from tests.runs.resumed_runs import Call, call

__all__ = ["call"]  # a fixture

FILE = f"""
from simdist import StudySettings, TuningSettings
def study():
    return StudySettings.model_validate({STUDY!r})
def scenario():
    return study().base
"""


#: links with delays of their own
FAR = {"network": {"topology": "wan", "regions": {"a": 1, "b": 1}, "latencies": [[None, "40ms"], ["40ms", None]]}}


def test_tune_without_keys_searches_the_rate_and_the_momentum(call: Call, tmp_path: Path) -> None:
    scenario = {**SCENARIO, "steps": 2, "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9}}
    (tmp_path / "mine.yaml").write_text(dump_yaml(scenario))
    status, printed, errors = call("tune", "mine.yaml", "--seeds=5", "--trials=5", "--json")
    assert status == 0, errors
    result = json.loads(printed)
    [method] = result["methods"].values()
    assert [*method["chosen"]] == ["optimizer.lr", "optimizer.momentum"]
    assert (result["seeds"], result["budget"]) == ([5], 5)


@pytest.mark.slow
def test_tune_prints_what_it_has_tried(call: Call, tmp_path: Path) -> None:
    (tmp_path / "mine.yaml").write_text(dump_yaml({**SCENARIO, "name": "mine"}))
    tune = ("tune", "mine.yaml", "--over=optimizer.lr=0.1,0.4", "--seeds=5", "--trials=3", "--quiet")
    status, printed, errors = call(*tune)
    assert status == 0, errors
    assert "mine: chose optimizer.lr=" in printed
    assert "Tuning folder: runs/mine-tuning" in printed
    status, printed, errors = call(*tune, "--json")
    found = json.loads(printed)["methods"]["mine"]
    assert found == json.loads((tmp_path / "runs" / "mine-tuning" / "tuning.json").read_text())["methods"]["mine"]
    assert len(found["trials"]) == 3
    assert "done" not in errors, "all runs were already finished"

    chosen = (tmp_path / "runs" / "mine-tuning" / "tuning.json").read_bytes()
    for other in (
        ["--over=optimizer.momentum=0.1,0.4"],
        ["--over=optimizer.lr=0.1,0.4", "--set=label=other", "--set=steps=3"],
    ):
        status, _, errors = call("tune", "mine.yaml", *other, "--seeds=5", "--trials=3", "--out=runs/mine-tuning")
        assert (status, "optimizer.lr of mine" in errors) == (2, True), errors
    assert (tmp_path / "runs" / "mine-tuning" / "tuning.json").read_bytes() == chosen


@pytest.mark.slow
def test_a_study_is_one_command_and_its_folder_repeats_it(call: Call, tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(FILE)
    status, printed, errors = call("study", "mine.py", "--quick", "--quiet")
    assert status == 0, errors
    assert "2 methods, 6 to 12 runs" in printed
    folder = tmp_path / "runs" / "study-quick"
    assert (folder / "report.html").is_file()
    status, printed, errors = call("study", folder, "--quiet", "--verbose", "--engine=stacked")
    assert status == 0, errors
    assert printed.count("finished, skipped") == 2
    status, printed, _ = call("retime", folder, "--set=network.latency=9ms")
    assert (status, "SGD,seed=3" in printed) == (0, True)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["tune", "mine.py", "--over=optimizer.lr=0.1"], r"optimizer.lr: got \[0.1\].* two"),
        (["tune", "mine.py", "--over=optimizer.lr=0.1,0.2", "--metric=loss"], "metric: got 'loss'"),
        (["tune", "mine.py", "--over=optimizer.lr=0.1,0.2", "--seeds=a"], "seeds.0: got 'a'"),
        (["study", "none.py"], r"'none.py'.* study\(\)"),
        (["study", "other.py"], r"other.py: got no study\(\).*simdist.StudySettings"),
    ],
)
def test_bad_input_is_answered(call: Call, tmp_path: Path, command: list[str], message: str) -> None:
    (tmp_path / "mine.py").write_text(FILE)
    (tmp_path / "other.py").write_text("x = 1\n")
    status, _, errors = call(*command)
    assert status == 2
    assert re.search(message, errors), errors
    assert not (tmp_path / "runs").exists()


def test_check_looks_at_all_that_a_file_describes(call: Call, tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    file.write_text(FILE)
    status, printed, errors = call("check", "mine.py")
    assert status == 0, errors
    assert parse_yaml(printed, "a test")["steps"] == 6, "of the scenario, as ever"
    for line in (
        "# study study, methods: 2, each on seeds 0, 1",
        "#   sign: optimizer.lr from 0.01, 1e+30",
        "#   retimed over: network.bandwidth=1Mbit/s,1Gbit/s",
        "#   target: chosen by the report",
    ):
        assert line in printed.splitlines()
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "study.yaml").write_text(dump_yaml(STUDY))
    assert "# study study, methods: 2" in call("check", "saved")[1]
    assert "`simdist study saved`" in call("run", "saved")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"methods": {"sign": {"wire.grads": "sing"}}, "tuning": None}, "method 'sign': wire.grads: got"),
        ({"tuning": {"over": {"optimizer.lr": [0.1, -1]}}}, "method 'SGD': optimizer.lr: got -1"),
        ({"networks": {"network.bandwidth": ["1Mbit"]}}, "networks, for method 'SGD'"),
        (
            {"networks": {"network.latency": ["1ms"]}, "methods": {"far": FAR}, "tuning": None},
            "network.latency: got 1ms",
        ),
        ({"target": -1}, "target: got -1"),
        ({"quick": {"base.stebs": 3}}, "Did you mean 'steps'?"),
    ],
)
def test_check_says_what_is_wrong_with_a_study(
    call: Call, tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    (tmp_path / "mine.yaml").write_text(dump_yaml({**STUDY, **changes}))
    status, _, errors = call("check", "mine.yaml")
    assert status == 2
    assert message in errors
