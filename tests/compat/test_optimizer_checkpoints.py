"""Checkpoints that ``simdist.optim`` saved in each release since 0.4.0 continue to the same parameters."""

import json
import pickle
import shutil

import pytest
import torch

from simdist._src.base.settings.registry import load_file
from tests.compat.archives import locate_fixtures
from tests.compat.make_pickles import CASES, train
from tests.extras.real_jobs.torchrun import run_torchrun

RELEASES = ["f1ff3b83", "916efbae", "d2bd25c4", "11979342", "a037bfff", "9063c07c", "13781ea2"]
#: Runs a fixture's script. torch 2.16 cannot compute with the device meshes that torch 2.13 pickled, so the model's
#: shards are moved to its own mesh. The optimizer gets its state as it was stored.
#: Quantized factors round by the signs of their columns, so they take the releases' QR, as the changelog says.
ON_OWN_MESH = """
import runpy
import simdist.optim
from torch import nn
from torch.distributed.tensor import DTensor

load = nn.Module.load_state_dict

def load_on_own_mesh(model, state_dict, *args, **options):
    state = dict(state_dict)
    for name, own in model.state_dict().items():
        if isinstance(state.get(name), DTensor):
            layout = {{"shape": own.shape, "stride": own.stride()}}
            state[name] = DTensor.from_local(state[name].to_local(), own.device_mesh, own.placements, **layout)
    return load(model, state, *args, **options)

def with_former_qr(*args, build=simdist.optim.OrthDion, **options):
    return build(*args, **options, **({{"left_factor": "householder"}} if "factor_codec" in options else {{}}))

nn.Module.load_state_dict = load_on_own_mesh
simdist.optim.OrthDion = with_former_qr
runpy.run_path({script!r}, run_name="__main__")
"""


@pytest.mark.parametrize("release", RELEASES)
def test_pickled_optimizers_continue_to_the_released_parameters(release):
    for name, (data, expected) in torch.load(locate_fixtures(release) / "pickled_optimizers.pt").items():
        torch.testing.assert_close(train(*pickle.loads(data), range(3, 6)), expected, rtol=0, atol=1e-7, msg=name)


def test_a_pickled_rule_gets_the_former_values_of_added_keys():
    optimizer = CASES["orth_dion"](torch.nn.Linear(4, 4))
    state = optimizer.__getstate__()
    del state["format_version"], vars(optimizer.rule)["left_side"]
    optimizer.__setstate__(state)
    assert optimizer.rule.left_side == "columns"


@pytest.mark.cover(2, ids=["2-f1ff3b83", "4-13781ea2"])
@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("ranks", [2, 4])
def test_every_form_continues_to_the_released_parameters(ranks, release, tmp_path):
    script = locate_fixtures(release) / "optimizer_checkpoints.py"
    folder = shutil.copytree(script.with_suffix(""), tmp_path / "checkpoints")
    (tmp_path / "resume.py").write_text(ON_OWN_MESH.format(script=str(script)))
    run_torchrun(ranks, str(tmp_path / "resume.py"), "resume", folder)
    for name, (_, forms) in load_file(script).CASES[ranks].items():
        expected = json.loads((folder / name / "expected.json").read_text())
        resumed = json.loads((folder / name / "resumed.json").read_text())
        for form in forms:
            # The model is in float64, so processors agree well within this tolerance.
            assert resumed[form] == pytest.approx(expected[form], abs=1e-7), (name, form)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[2:])
def test_muloco_continues_from_the_middle_of_a_round_to_the_released_results(release, tmp_path):
    script = locate_fixtures(release) / "muloco_checkpoints.py"
    folder = shutil.copytree(script.with_suffix(""), tmp_path / "checkpoints")
    run_torchrun(2, str(script), "resume", folder)
    expected = json.loads((folder / "expected.json").read_text())
    resumed = json.loads((folder / "resumed.json").read_text())
    for form in load_file(script).FORMS:
        assert resumed[form] == pytest.approx(expected, abs=1e-7), form
