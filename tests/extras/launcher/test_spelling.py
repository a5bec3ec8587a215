"""A launch depends on what a script does, and not on its names or comments."""

import pytest

import simdist
from simdist._src.extras.launcher.driver.execution import _may_spawn
from simdist._src.runs.scenario.launch_settings import ScriptSettings

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPT = """\
import argparse, torch, torch.distributed as dist  # {comment}
options = argparse.Namespace({option}=False)

def scale(x):
    if x.is_cuda:
        import cupy
    return x

def train(hook):
    dist.init_process_group("nccl")
    model = torch.nn.Linear(8, 8, bias=False).cuda()
    for {variable} in range(4):
        hook(model(torch.ones(2, 8, device="cuda"))).sum().backward()
        grad = model.weight.grad
        dist.all_reduce(grad.bfloat16() if grad.is_cuda and not options.{option} else grad)
        with torch.no_grad():
            model.weight -= grad

train(scale)
"""
MISLEADING = "simdist.log(end_step=True), mp.spawn(main), retain_graph, import triton"


@pytest.mark.slow
def test_renaming_and_commenting_changes_nothing(tmp_path):
    runs = []
    for number, (comment, option, variable) in enumerate([("", "a", "b"), (MISLEADING, "apex", "triton")]):
        (folder := tmp_path / str(number)).mkdir()
        (script := folder / "train.py").write_text(SCRIPT.format(comment=comment, option=option, variable=variable))
        assert not _may_spawn(ScriptSettings(script=str(script)))
        runs.append(simdist.launch(script, workers=2, out=folder / "run"))
    plain, misleading = runs
    assert plain.steps.sent_bytes_per_worker.tolist() == [2 * 64] * 4
    assert misleading.ledger.equals(plain.ledger)
    assert misleading.summary["notes"] == plain.summary["notes"]
    assert any(note.endswith("the device: scale (train.py:4)") for note in plain.summary["notes"])


@pytest.mark.slow
def test_a_script_that_ends_its_step_after_several_updates_has_only_those_steps(tmp_path):
    (script := tmp_path / "train.py").write_text(
        "import simdist, torch\n"
        "model = torch.nn.Linear(8, 8)\n"
        "for update in range(6):\n"
        "    model(torch.ones(8)).sum().backward()\n"
        "    with torch.no_grad():\n"
        "        model.weight -= model.weight.grad\n"
        "    simdist.log(update=update, end_step=update % 3 == 2)\n"
    )
    assert simdist.launch(script, workers=2, out=tmp_path / "run").steps["update"].tolist() == [1, 4]
