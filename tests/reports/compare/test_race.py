"""Ranges and crossovers follow from the verdict at each bandwidth."""

import math
import random
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from simdist._src.reports.compare.fastest_ranges import Crossover, summarize_ranges
from simdist._src.reports.compare.race import MAX_RANGES, Race
from simdist._src.reports.compare.verdict import Uncertainty

RATES = [1e6, 1e7, 1e8, 1e9, 1e10]


def build_race(lines, half_width=0.0, rates=RATES):
    """Return a race of label -> (seconds of compute, bits), with the same uncertainty between any two."""
    curves = {label: {rate: fixed + bits / rate for rate in rates} for label, (fixed, bits) in lines.items()}
    indices = {label: index for index, label in enumerate(lines)}
    return Race(rates, curves, Uncertainty(indices, half_width * (1 - np.eye(len(lines)))))


def draw_race(seed):
    draw = random.Random(seed)
    lines = {
        name: (draw.uniform(1, 1.5) + at / 2, 10 ** (draw.uniform(8, 9) - at / 2)) for at, name in enumerate("abcde")
    }
    return build_race(lines, draw.choice([0.0, 0.03, 0.1, 0.3]))


def test_the_interval_of_a_crossover_is_where_the_lead_is_within_the_uncertainty():
    # The ratio of 1 + 1e8 / rate to 2 is 1.1 at 83.3 Mbit/s, and 1 / 1.1 at 122.2 Mbit/s.
    race = build_race({"low rank": (2, 0), "dense": (1, 1e8)}, math.log(1.1))
    [crossover] = race.crossovers
    assert (crossover.rate, crossover.low, crossover.high) == (pytest.approx(1e8), 83e6, 130e6)
    assert crossover.regret == pytest.approx(math.log(2 / (1 + 1 / 1.3) * 1.1))
    assert summarize_ranges(race.ranges) == "low rank up to 100 Mbit/s (83 to 130), then dense"
    assert crossover.to_dict()["interval"] == [83e6, 130e6]


def test_a_lead_that_never_exceeds_the_uncertainty_is_a_tie_with_an_open_crossover():
    race = build_race({"local": (1.03, 0), "dense": (1, 3e7)}, 0.1)
    won, tied = race.ranges
    assert (won.labels, won.high, tied.labels, tied.low) == (("local",), 21e7, ("local", "dense"), 21e7)
    assert tied.regret == pytest.approx(math.log((1 + 3 / 21) / 1.03) + 0.1)
    assert tied.tie_cost == "either is at most 23% slower than the best"
    assert [one.text for one in race.crossovers] == ["1 Gbit/s (0.21 or more)"]


def test_a_wide_tie_between_two_winners_is_a_range():
    ranges = build_race({"low rank": (2, 0), "dense": (1, 1e8)}, 0.3).ranges
    assert [one.labels for one in ranges] == [("low rank",), ("low rank", "dense"), ("dense",)]


@pytest.mark.parametrize(("end", "labels"), [(1.2e8, ["ab", "a"]), (1.6e8, ["ab", "a", "ab", "a"])])
def test_a_brief_win_does_not_interrupt_a_tie(end, labels):
    slower = {1e7: 1.0, 0.99e8: 1.0, 1e8: 1.2, end: 1.2, 1.01 * end: 1.0, 1e9: 1.0, 1.01e9: 2.0, 1e10: 2.0}
    race = Race([*slower], {"a": dict.fromkeys(slower, 1.0), "b": slower})
    assert ["".join(one.labels) for one in race.ranges] == labels


def test_equal_choices_do_not_cross():
    race = build_race({"a": (1, 1e8), "b": (1 + 1e-12, 1e8 - 1e-3)})
    assert ([one.labels for one in race.ranges], race.crossovers) == ([("a", "b")], [])


def test_a_third_choice_can_win_between_two_bandwidths():
    race = build_race({"a": (3, 0), "b": (2, 2e7), "c": (1, 8e7)})
    assert [one.labels for one in race.ranges] == [("a",), ("b",), ("c",)]
    assert [one.high for one in race.ranges] == pytest.approx([2e7, 6e7, 1e10])


@pytest.mark.parametrize("seed", range(30))
def test_every_range_agrees_with_the_verdicts_within_it(seed):
    race = draw_race(seed)
    ranges = race.ranges
    assert (ranges[0].low, ranges[-1].high) == (RATES[0], RATES[-1])
    assert all(before.high == after.low for before, after in pairwise(ranges))
    assert len(ranges) <= MAX_RANGES or not any(one.is_tie and other.is_tie for one, other in pairwise(ranges))
    ranking = race.rank(race.grid)
    if np.diff(ranking.leads).any(axis=0).sum() < MAX_RANGES:
        assert not any(one.is_joined for one in ranges)
    for fastest in ranges:
        low = fastest.start.high if fastest.start else fastest.low
        high = fastest.end.low if fastest.end else fastest.high
        for at in np.flatnonzero((low < race.grid) & (race.grid < high)):
            verdict = ranking.at(at)
            assert {*verdict.leaders} <= {*fastest.labels}
            assert {*verdict.leaders} == {*fastest.labels} or fastest.span.endswith(" (some in part)")
            assert verdict.is_tie == fastest.is_tie
            assert verdict.regret <= fastest.regret + 1e-12 or not fastest.is_tie


def test_a_doubt_is_where_the_interpolation_decides():
    """With overlap, the time of ``bent`` is flat from 10 Mbit/s on, which two bandwidths cannot show."""

    def build(rates):
        return Race(rates, {"bent": {rate: max(1, 1e7 / rate) for rate in rates}, "flat": dict.fromkeys(rates, 1.5)})

    [(rate, labels)] = build([1e6, 1e10]).list_doubts()
    assert (6.7e6 < rate < 18e6, labels) == (True, {"bent"})
    assert not [*build([1e6, 5e6, 1e7, 1e10]).list_doubts()]


@pytest.mark.parametrize(
    ("crossover", "text"),
    [
        (Crossover(47.1e6, 28e6, 63e6), "50 Mbit/s (28 to 63)"),
        (Crossover(14e6, 11e6, 35e6), "14 Mbit/s (11 to 35)"),
        (Crossover(104.4e6, 100e6, 110e6), "104 Mbit/s (100 to 110)"),
        (Crossover(970e6, 600e6, 1.9e9), "1 Gbit/s (0.6 to 1.9)"),
        (Crossover(21e6, None, 53e6), "20 Mbit/s (53 or less)"),
    ],
)
def test_a_crossover_has_the_digits_that_its_interval_supports(crossover, text):
    assert crossover.text == text


def test_a_crossover_on_a_bent_curve_is_simulated_until_its_place_is_known():
    def build(rates):
        race = build_race({"flat": (3, 0), "bent": (0, 0)}, 0.1, rates)
        return replace(race, curves={**race.curves, "bent": {rate: max(1, 3e7 / rate) for rate in rates}})

    rates = [1e6, 1e8, 1e10]
    [crossover] = build(rates).crossovers
    assert crossover.rate > 1.2e7
    assert [*build(rates).list_rough_crossovers()] == [(crossover.rate, {"bent"})]
    for _ in range(4):
        rates = sorted({*rates, *(rate for rate, _ in build(rates).list_rough_crossovers())})
    assert [*build(rates).list_rough_crossovers()] == []
    assert build(rates).crossovers[0].rate == pytest.approx(1e7, rel=0.01)
