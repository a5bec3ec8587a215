"""Finding losses in a script's output."""

import io

import pytest

import simdist
from simdist._src.extras.launcher.rank.loss_pattern import LossReader

BARE_TENSORS = """
import sys
import torch

torch.distributed.init_process_group("gloo")
weights = torch.zeros(4, requires_grad=True)
optimizer = torch.optim.SGD([weights], lr=0.1)
if "initial" in sys.argv:
    print("loss 100")
for step in range(1, 5):
    weights.sum().backward()
    if "before" in sys.argv:
        print("loss", step)
    optimizer.step()
    if "recomputed" in sys.argv:
        weights.sum()
    if "before" not in sys.argv:
        print("loss", step)
"""


def test_a_progress_bar_reports_each_loss_once_and_at_once():
    logged = []
    reader = LossReader(io.StringIO(), r"loss=([0-9.]+)", logged.append)
    for step, loss in enumerate((3.0, 2.0, 1.0), 1):
        reader.write(f"\r{step}/3 loss={loss}")
        assert logged[step - 1 :] == [{"train_loss": loss}]
        reader.write(f"\r{step + 1}/3 loss={loss}")
    reader.write("\n")
    assert len(logged) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("warm_host")
@pytest.mark.parametrize(
    ("words", "max_steps"), [("initial", 3), ("initial recomputed", None), ("initial before", None), ("", None)]
)
def test_losses_that_are_a_step_late_get_a_note(tmp_path, words, max_steps):
    (script := tmp_path / "train.py").write_text(BARE_TENSORS)
    options = {"loss_pattern": r"loss (\d+)", "max_steps": max_steps, "out": tmp_path / "run"}
    run = simdist.launch(script, words.split(), workers=1, **options)
    assert any("late" in note for note in run.summary["notes"]) == (run.steps.train_loss[1] != 2)
