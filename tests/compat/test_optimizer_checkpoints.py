"""Checkpoints that ``simdist.optim`` saved in each release since 0.4.0 continue to the same parameters."""

import json
import shutil

import pytest

from simdist.settings.registry import load_file
from tests.compat.archives import locate_fixtures
from tests.optim.torchrun import run_torchrun

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", ["f1ff3b83", "916efbae", "d2bd25c4", "11979342", "a037bfff", "9063c07c"])
@pytest.mark.parametrize("ranks", [2, 4])
def test_every_form_continues_to_the_released_parameters(ranks, release, tmp_path):
    script = locate_fixtures(release) / "optimizer_checkpoints.py"
    folder = shutil.copytree(script.with_suffix(""), tmp_path / "checkpoints")
    run_torchrun(ranks, str(script), "resume", folder)
    for name, (_, forms) in load_file(script).CASES[ranks].items():
        expected = json.loads((folder / name / "expected.json").read_text())
        resumed = json.loads((folder / name / "resumed.json").read_text())
        for form in forms:
            # The model is in float64, so processors agree well within this tolerance.
            assert resumed[form] == pytest.approx(expected[form], abs=1e-7), (name, form)


@pytest.mark.parametrize("release", ["d2bd25c4", "11979342", "a037bfff", "9063c07c"])
def test_muloco_continues_from_the_middle_of_a_round_to_the_released_results(release, tmp_path):
    script = locate_fixtures(release) / "muloco_checkpoints.py"
    folder = shutil.copytree(script.with_suffix(""), tmp_path / "checkpoints")
    run_torchrun(2, str(script), "resume", folder)
    expected = json.loads((folder / "expected.json").read_text())
    resumed = json.loads((folder / "resumed.json").read_text())
    for form in load_file(script).FORMS:
        assert resumed[form] == pytest.approx(expected, abs=1e-7), form
