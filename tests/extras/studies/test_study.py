"""Studies end to end: equal tuning for every method, validation before training, and resuming at any point."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

from simdist._src.base.errors import Diverged, InputError
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.extras.studies import preflight
from simdist._src.extras.studies.early_stopping import DivergenceStopper
from simdist._src.extras.studies.loading import apply_quick_overrides, load_study
from simdist._src.extras.studies.settings import StudySettings
from simdist._src.extras.studies.study import run_study
from simdist._src.runs.observers import SweepObserver
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.validation_errors import validate_settings
from simdist._src.runs.storage.run_reader import read_run
from simdist._src.runs.sweep.runner import read_summary
from simdist.codecs import Codec, Noise, Payload

SCENARIO: dict[str, Any] = {
    "steps": 6,
    "workload": {"name": "teacher", "rows": 6, "columns": 5},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "sgd", "lr": 1.0},
}
STUDY: dict[str, Any] = {
    "base": SCENARIO,
    "methods": {"SGD": {}, "sign": {"wire.grads": "sign", "optimizer.name": "adamw"}},
    "tuning": {"over": {"optimizer.lr": [0.1, 0.4]}, "methods": {"sign": {"optimizer.lr": [0.01, 1e30]}}, "seeds": [7]},
    "seeds": [0, 1],
    "networks": {"network.bandwidth": ["1Mbit/s", "1Gbit/s"]},
    "quick": {"base.steps": 4, "seeds": [3], "tuning.trials": 5},
}


def study(**changes: Any) -> StudySettings:
    return validate_settings(StudySettings, {**STUDY, **changes})


def tuned(folder: Path) -> Any:
    return json.loads((folder / "tuning" / "tuning.json").read_text())


class Listening(SweepObserver):
    """Remembers which runs have begun, and may interrupt one."""

    def __init__(self, until: int = 1000) -> None:
        super().__init__()
        self.begun: list[str] = []
        self._until = until

    def step(self, name: str, row: Mapping[str, Any]) -> None:
        self.begun += [name] if row["step"] == 1 else []
        if len(self.begun) > self._until:
            raise KeyboardInterrupt


@pytest.mark.slow
def test_a_study_tunes_each_method_and_reports_fresh_seeds(tmp_path: Path) -> None:
    board, out = Listening(), tmp_path / "out"
    outcomes = run_study(study(), out, board=board)
    found = tuned(out)["methods"]
    assert {label: one["bracketed"] for label, one in found.items()} == {"SGD": {"optimizer.lr": True}} | {
        "sign": {"optimizer.lr": True}
    }
    assert [outcome.point.name for outcome in outcomes] == ["SGD,seed=0", "SGD,seed=1", "sign,seed=0", "sign,seed=1"]
    for outcome in outcomes:
        run = read_run(out / "runs" / outcome.point.name)
        label = run.scenario["label"]
        assert run.scenario["optimizer"]["lr"] == found[label]["chosen"]["optimizer.lr"]
        assert run.scenario["seed"] in (0, 1)
        assert [one.bandwidth for one in run.retimed] == [1e6, 1e9]
    for one in found.values():
        losses = {str(trial["changes"]): trial["losses"][0] for trial in one["trials"] if trial["status"] == "done"}
        assert losses[str(one["chosen"])] == min(losses.values())
        for trial in one["trials"]:
            summary = read_summary(out / "tuning" / trial["folder"] / "seed=7")
            loss = summary["final_val_loss"] if summary["status"] == "done" else None
            assert (trial["status"], trial["losses"]) == (summary["status"], [loss])
    assert found["sign"]["trials"][1]["status"] == "diverged"

    again = Listening()
    assert [one.status for one in run_study(study(), out, board=again)] == ["skipped"] * 4
    assert again.begun == [], "diverged runs are not tried again either"
    assert {one.status for one in run_study(study(), out, parallel=2)} == {"skipped"}, "nor is a Ray missed"
    assert len(set(board.begun)) == len(board.begun)
    resolved = {**parse_yaml(study().to_yaml(), "a test"), "budgets": []}  # a constant rate needs none
    assert parse_yaml((out / "study.yaml").read_text(), "a test") == resolved
    assert load_study(str(out)) == study().model_copy(update={"budgets": ()})


@pytest.mark.slow
def test_an_interrupted_study_comes_to_the_same(tmp_path: Path) -> None:
    whole = run_study(study(), tmp_path / "whole")
    for runs in (1, 2, 3):
        with pytest.raises(KeyboardInterrupt):
            run_study(study(), tmp_path / "cut", board=Listening(until=runs))
    outcomes = run_study(study(), tmp_path / "cut")
    assert tuned(tmp_path / "cut") == tuned(tmp_path / "whole")
    hashes = [[one.summary["params_sha256"] for one in some] for some in (whole, outcomes)]
    assert hashes[0] == hashes[1]


@pytest.mark.slow
def test_runs_of_settings_that_are_no_longer_chosen_are_named(tmp_path: Path) -> None:
    methods = {"SGD": {}}
    run_study(study(methods=methods, tuning=None), tmp_path)
    with pytest.raises(InputError, match=r"optimizer.lr 1.0, now .* 2 runs.*rm -r \S*SGD,seed=0 \S*SGD,seed=1"):
        run_study(study(methods=methods, tuning={"over": {"optimizer.lr": [0.1, 0.4]}}), tmp_path)


class Empty(Codec):
    """Sends nothing, which is found when it is used."""

    name: ClassVar[str] = "empty"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        return (x[..., :0],)

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        return payload[0]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"methods": {"a": {"wire.grads": Empty()}}, "tuning": None}, r"method 'a' .*dry run: RuntimeError"),
        ({"seeds": [7, 8]}, r"seeds: got \[7\].*tuning\.seeds"),
        ({"tuning": {"methods": {"SDG": {}}}}, r"tuning\.methods: got SDG;.*SGD, sign"),
        (
            {"methods": {"a b": {}, "a-b": {"wire.grads": "int8"}}, "tuning": {"over": {"optimizer.lr": [0.1, 0.4]}}},
            r"methods: .*'a b' and 'a-b'.*same folder",
        ),
        ({"methods": {"a": {"optimizer.lrr": 1}}, "tuning": None}, r"method 'a': optimizer\.lrr: .*unknown key"),
        (
            {"methods": {"a": {"optimizer": {"name": "orth_dion", "lr": 1, "rank": 9}}}, "tuning": None},
            r"method 'a': got optimizer\.rank 9",
        ),
        ({"tuning": {"over": {"optimizer.lr": [0.1, -1]}}}, r"method 'SGD': optimizer\.lr: got -1"),
        ({"tuning": {"over": {"optimizer.lr": [1, 2, 3, 4]}, "trials": 3}}, r"trials: got 3,.*'SGD'.* 4\b"),
        ({"tuning": {"over": {"optimizer.lr": []}}}, r"tuning\.over\.optimizer\.lr: got \[\].*at least 1"),
        ({"tuning": {"over": {"seed": [1, 2]}}}, r"tuning\.over: .*'seed'"),
        ({"tuning": {"seeds": [7, 7]}}, r"tuning\.seeds: got \[7, 7\].*distinct"),
        ({"networks": {"network.bandwidth": []}}, r"networks\.network\.bandwidth: got \[\].*at least 1"),
        ({"networks": {"steps": [3]}}, "networks: steps: retiming"),
        ({"networks": {"network.bandwidth": ["fast"]}}, "networks, for method 'SGD': "),
    ],
)
def test_what_would_fail_is_refused_before_anything_is_trained(
    tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    board = Listening()
    with pytest.raises(InputError, match=message):
        run_study(study(**changes), tmp_path / "out", board=board)
    assert not (tmp_path / "out").exists()
    assert not board.begun


@pytest.mark.slow
def test_a_new_study_says_what_it_takes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told = []
    monkeypatch.setattr("simdist._src.extras.studies.study.format_estimate", lambda estimate, *_: told.append(estimate))
    monkeypatch.setattr("simdist._src.extras.studies.preflight._estimate_wall_times", lambda *_: (1.0, 10.0))
    run_study(study(), tmp_path / "out")
    (outlook,) = told
    assert outlook.runs == (2 * (2 + 2), 2 * (24 + 2))
    assert outlook.seconds == (2 * (2 + 2 * 10), 2 * (24 + 2 * 10))


def test_the_estimate_extends_the_steps_and_evaluations_of_a_dry_run(monkeypatch: pytest.MonkeyPatch) -> None:
    # The first step takes 5 s, a plain one 1 s, and the evaluation after the last one 2 s.
    monkeypatch.setattr(preflight, "read_steps", lambda path: {"wall_seconds": [5.0, 6.0, 9.0]})
    scenario = Scenario.from_dict({**SCENARIO, "evaluation": {"every": 2}})
    assert preflight._estimate_wall_times(scenario, Path()) == (10 + 2, 10 + 3 * 2)


def test_the_quick_form_changes_what_it_names() -> None:
    small = apply_quick_overrides(study())
    assert (small.name, small.base.steps, small.seeds) == ("study-quick", 4, (3,))
    assert small.tuning is not None
    assert (small.tuning.trials, small.tuning.seeds) == (5, (7,))
    with pytest.raises(InputError, match=r"--quick.*no quick"):
        apply_quick_overrides(small)


@pytest.mark.parametrize(
    ("losses", "ends"),
    [
        ([3.0] + [9.0] * 19, 6),
        ([3.0, 2.9] + [9.0] * 18, 7),
        ([3.0] + [9.0, 9.0, 9.0, 2.9] * 5, None),
        ([3.0] + [9.0] * 3 + [1.0] * 16, None),
        ([3.0] + [3.4, 3.1, 3.3] * 6, None),
    ],
)
def test_only_runs_that_unlearn_are_ended(losses: list[float], ends: int | None) -> None:
    rule = DivergenceStopper(Scenario.from_dict({**SCENARIO, "steps": 20}), SweepObserver().begin("", 20))
    ended = None
    for step, loss in enumerate(losses, 1):
        try:
            rule.show({"step": step, "train_loss": loss})
        except Diverged:
            ended = step
            break
    assert ended == ends
