"""The comparison of predicted and measured times to a loss, on values that can be checked by hand."""

import pandas as pd
import pytest

from analysis.fidelity.crossover.cases import METHODS, TARGET_LOSS, Link
from analysis.fidelity.crossover.compare import compare_times, compare_winners, find_crossovers

FIRST, SECOND, THIRD = METHODS


@pytest.mark.slow
def test_a_measured_time_follows_the_later_host_and_is_interpolated(tmp_path):
    link = Link(10)
    turns = {"host": [0, 1, 0, 1], "step": [10, 10, 20, 20], "forward": [1, 2, 6, 3], "backward": 1, "optimizer": 1}
    losses = [TARGET_LOSS + gap for gap in (1, 1, -3, -3)]
    (tmp_path / "jobs").mkdir()
    pd.DataFrame({**turns, "method": FIRST, "loss": losses}).to_csv(tmp_path / "jobs" / f"{link.name}.csv")
    times = compare_times(tmp_path, [link], pd.DataFrame([{"link": link.name, "method": FIRST, "predicted": 9}]))
    assert (times.measured.item(), times.error.item()) == pytest.approx((4 + 8 / 4, 0.5))


@pytest.mark.slow
def test_crossovers_and_winners_of_hyperbolas():
    times = pd.DataFrame(
        {"link": rate, "delay": 0, "rate": rate, "method": method, "predicted": fixed + sent / rate, "measured": fixed}
        for method, fixed, sent in [(FIRST, 1, 40), (SECOND, 2, 10), (THIRD, 9, 50)]
        for rate in (10, 20, 100)
    )
    assert find_crossovers(times, "predicted").predicted.tolist() == pytest.approx([30])
    assert compare_winners(times).iloc[0].tolist() == [10, pytest.approx(5 / 3 - 1), SECOND, FIRST]
