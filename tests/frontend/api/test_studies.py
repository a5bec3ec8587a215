"""Tuning and studies from Python; tuned settings can be passed directly to a sweep."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import simdist
from simdist.errors import InputError
from simdist.optimizers import AdamW
from tests.frontend.api.small import scenario

METHODS = {"plain": {}, "eight bits": {"wire.grads": "int8"}}


@pytest.mark.slow
def test_what_was_tuned_is_run_on_fresh_seeds(tmp_path: Path) -> None:
    chosen = scenario(steps=3)
    tuned = simdist.tune(
        chosen, {"optimizer.lr": [0.01, 0.1]}, tmp_path / "tuning", methods=METHODS, seeds=[7], trials=3, progress=False
    )
    best = tuned.trials[tuned.trials["chosen"]].set_index("method")
    for label, settings in tuned.methods.items():
        assert settings == {**METHODS[label], "optimizer.lr": best["optimizer.lr"][label]}
        assert best["loss"][label] == tuned.trials.groupby("method")["loss"].min()[label]
    found = simdist.sweep(chosen, {"seed": [0]}, tmp_path / "sweep", methods=tuned.methods, progress=False)
    assert list(found.summary["method"]) == [*METHODS]


@pytest.mark.slow
def test_a_study_returns_the_runs_that_are_reported(tmp_path: Path) -> None:
    wanted = simdist.StudySettings(
        base=scenario(steps=2), methods=METHODS, seeds=(0, 1), networks={"network.bandwidth": ["1Mbit/s"]}
    )
    found = simdist.study(wanted, tmp_path / "study", progress=False)
    assert list(found.summary["seed"]) == [0, 1, 0, 1]
    assert all((run.folder / "retimed").is_dir() for run in found)
    assert len(simdist.load(tmp_path / "study").folders) == 4


@pytest.mark.parametrize("given", [3, "0.01,0.02", AdamW(lr=1.0)])
def test_one_value_is_not_taken_for_several(given: Any, tmp_path: Path) -> None:
    for call in (simdist.sweep, simdist.tune):
        with pytest.raises(InputError, match=r"over: got .*'optimizer'.*list"):
            call(scenario(), {"optimizer": given}, tmp_path / "out", progress=False)
