"""Finding losses in a script's output."""

import io

from simdist.launcher.rank.loss_pattern import LossReader


def test_a_progress_bar_reports_each_loss_once_and_at_once():
    logged = []
    reader = LossReader(io.StringIO(), r"loss=([0-9.]+)", logged.append)
    for step, loss in enumerate((3.0, 2.0, 1.0), 1):
        reader.write(f"\r{step}/3 loss={loss}")
        assert logged[step - 1 :] == [{"train_loss": loss}]
        reader.write(f"\r{step + 1}/3 loss={loss}")
    reader.write("\n")
    assert len(logged) == 3
