"""A checkpoint of release 2592e72 resumes with the model and the split of fused weights that wrote it."""

import pytest
import torch

import simdist
from simdist.runs.resume import resume, resume_locked
from simdist.runs.sweep.runner import diff_saved_scenario
from tests.compat.make_interrupted import BASE, CASES
from tests.compat.test_checkpoints import FIXTURES, assert_original_losses, copy_run


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt_neox", "bart"])
def test_resume_keeps_the_former_model(name, tmp_path, monkeypatch):
    monkeypatch.chdir(FIXTURES.parents[2])  # the corpus path is relative
    resumed, swept = (copy_run(f"2592e72/{name}", tmp_path / parent) for parent in ("resumed", "swept"))
    resume(resumed, {"steps": 5, "checkpoint.every": 5}, False)
    resume(resumed, {"steps": 7}, False)
    assert_original_losses(resumed)

    # A repeated sweep command resumes with the scenario as the user wrote it.
    written = simdist.Scenario.from_dict(BASE | CASES[name])
    resume_locked(swept, written, progress=False)
    assert not diff_saved_scenario(swept, written.to_dict())
    torch.testing.assert_close(simdist.load(swept).parameters, simdist.load(resumed).parameters, rtol=0, atol=0)
