"""Methods are ranked, and a winner is declared only if its lead is statistically significant."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
import scipy.stats
from hypothesis import given
from hypothesis import strategies as st

from simdist.reports.compare.best_method import build_target_map
from simdist.reports.compare.comparison import compare
from simdist.reports.compare.confidence_intervals import mean_interval, paired_difference
from simdist.reports.compare.ranking import rank_methods

NUMBERS = st.lists(st.floats(-1e3, 1e3), min_size=2, max_size=9)


@pytest.mark.external
@given(values=NUMBERS)
def test_intervals_are_students(values: list[float]) -> None:
    found, count = mean_interval(values), len(values)
    error = float(np.std(values, ddof=1)) / math.sqrt(count)
    if error > 1e-9:
        low, high = scipy.stats.t.interval(0.95, count - 1, loc=np.mean(values), scale=error)
        assert (found.low, found.high) == (pytest.approx(low), pytest.approx(high))


def test_one_value_has_no_interval_and_none_no_mean() -> None:
    assert math.isnan(mean_interval([1.0]).half_width)
    assert math.isnan(mean_interval([]).mean)


def test_what_all_seeds_share_is_no_spread_between_methods() -> None:
    """Seeds that differ by much more than methods do: paired, the difference is exact."""
    one = {0: 1.0, 1: 5.0, 2: 9.0}
    other = {seed: value + 0.5 for seed, value in one.items()}
    assert (paired_difference(other, one).mean, paired_difference(other, one).half_width) == (0.5, 0.0)
    verdict = rank_methods({"other": other, "one": one}).at()
    assert verdict is not None
    assert (verdict.winner, verdict.runner_up, verdict.lead.mean) == ("one", "other", 0.5)


@pytest.mark.parametrize(
    ("others", "level"),
    [
        ({"b": [2.0, 2.1, 2.2]}, ()),
        ({"b": [2.0, 2.1, 0.9]}, ("b",)),  # one seed the other way round
        ({"b": [2.0, 2.1, 2.2], "c": [0.9, 3.0, 9.0]}, ("c",)),  # not even where the next one is beaten
        ({"b": [2.0]}, ("b",)),
        ({"b": [math.inf] * 3}, ()),
        ({"b": [2.0, 2.1, math.inf]}, ()),  # the last one is no less than 2.1
        ({"b": [1.0, 1.1, math.inf]}, ("b",)),
    ],
    ids=[
        "clear",
        "overlapping",
        "a noisy third",
        "one seed",
        "all diverged",
        "one diverged",
        "one diverged, else level",
    ],
)
def test_a_winner_beats_every_other(others: dict[str, list[float]], level: tuple[str, ...]) -> None:
    found = {"a": [1.0, 1.1, 1.2], **others}
    verdict = rank_methods({name: dict(enumerate(values)) for name, values in found.items()}).at()
    assert verdict is not None
    assert (verdict.leader, verdict.tied, verdict.winner) == ("a", level, "" if level else "a")


def test_who_gets_there_in_no_seed_loses_only_if_it_ends_higher() -> None:
    for first in (math.inf, 9.0):
        times = {"a": {0: 1.0, 1: 1.1}, "b": {0: first, 1: math.inf}}
        for losses, winner in (([3.0, 3.1], "a"), ([2.0, 2.2], "")):
            verdict = rank_methods(times, {"a": {0: 2.0, 1: 2.1}, "b": dict(enumerate(losses))}).at()
            assert verdict is not None
            assert verdict.winner == winner
    assert rank_methods({"b": {0: math.inf, 1: math.inf}}).at() is None


def test_an_interrupted_run_is_not_a_late_one() -> None:
    times = {"a": {0: 1.0, 1: 1.1, 2: 1.2}, "b": {0: 9.0, 1: 9.1, 2: math.inf}}
    ended = {"a": {0: 2.0, 1: 2.1, 2: 2.2}, "b": {0: 3.0, 1: 3.1, 2: 3.2}}
    for losses, winner in ((ended, "a"), ({**ended, "b": {0: 3.0, 1: 3.1}}, "")):
        verdict = rank_methods(times, losses).at()
        assert verdict is not None
        assert verdict.winner == winner


# -- maps ----------------------------------------------------------------------------------------------------------


def two_methods(write_run) -> None:
    """Step times 0.01 + 8e6/B and 0.02 + 8e5/B, level at 720 Mbit/s, with losses that follow the seed alone."""
    for seed, rate in enumerate((0.019, 0.02, 0.021)):
        settings = {"seed": seed}
        more = {"rate": rate, "retimed": (1e7, 1e8, 7.2e8, 1e10), "settings": settings}
        write_run(f"a-{seed}", optimizer="adamw", sent=1e6, flop_seconds=0.01, **more)
        write_run(f"d-{seed}", optimizer="dion", sent=1e5, flop_seconds=0.02, **more)


def test_a_map_shows_who_wins_where(write_run, tmp_path: Path) -> None:
    two_methods(write_run)
    comparison = compare([tmp_path])
    found = build_target_map(comparison)
    assert found is not None
    assert found.targets[0] <= comparison.target.loss <= found.targets[-1]
    for row in range(0, len(found.targets), 20):  # the same curves: no target changes anything
        winners = [found.ranking.at(row, at).winner for at in range(len(found.rates))]
        assert winners == ["Dion" if rate < 720e6 else "AdamW" for rate in found.rates]
