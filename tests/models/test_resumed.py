"""Resuming a user model from a checkpoint is bitwise exact, including buffers, weight averages and random numbers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from simdist._src.base.files.yaml_io import dump_yaml
from tests.models.catalogue import MODELS
from tests.runs.resumed_runs import Call, call, cut, same_run, summary

__all__ = ["call"]  # a fixture

#: with buffers, with draws, and with weights that are not trained
CASES = [("ResNet-18", "inline"), ("LoRA transformer", "inline"), ("ResNet-18", "stacked"), ("nanoGPT", "stacked")]


@pytest.mark.cover(1, ids=["stacked", "LoRA"])
@pytest.mark.parametrize(("name", "engine"), CASES, ids=str)
@pytest.mark.slow
def test_a_killed_run_of_a_users_model_goes_on_to_the_same_bits(
    call: Call, tmp_path: Path, name: str, engine: str
) -> None:
    everything: dict[str, Any] = {
        "accumulate": 2,
        "clip_grad_norm": 1.0,
        "evaluation": {"every": 2, "ema": 0.9},
        "checkpoint": {"every": 2, "keep": 9},
        "steps": 4,
    }
    scenario = MODELS[name].scenario((2, 2), {"name": engine}, **everything)
    (tmp_path / "scenario.yaml").write_text(dump_yaml(scenario.to_dict()))
    assert call("run", "scenario.yaml", "--quiet", "--out", "whole")[0] == 0
    folder = cut(tmp_path / "whole", "cut", 2)
    status, _, news = call("resume", folder, "--quiet")
    assert status == 0, news
    assert "resuming after step 2" in news
    same_run(tmp_path / "whole", folder)
    assert summary(folder)["steps"] == scenario.steps
