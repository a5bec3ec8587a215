"""The answer for one link has the leads, intervals and limits of a direct calculation."""

import math
from dataclasses import replace

import pytest

from simdist._src.reports.compare.answer import find_answer
from tests.reports.compare.test_race import RATES, build_race

#: Differences of up to 10% tie. ``low`` and ``dense`` cross at 100 Mbit/s, and tie from 83.3 to 122.2 Mbit/s.
RACE = build_race({"slow": (9, 0), "low": (2, 0), "dense": (1, 1e8)}, math.log(1.1))


def test_a_winner_has_its_lead_over_each_other_choice():
    answer = find_answer(RACE, 1e9, "slow")
    assert [*answer.leads] == ["dense", "low", "slow"]
    assert answer.to_dict() == {
        "methods": ["dense"],
        "undecided": [],
        "tie_cost": None,
        "coverage": None,
        "seconds": pytest.approx(1.1),
        "seconds_interval": pytest.approx([1.0, 1.21]),
        "leads": {
            label: pytest.approx({"factor": seconds / 1.1, "low": seconds / 1.21, "high": seconds, "bound": ""})
            for label, seconds in (("low", 2), ("slow", 9))
        },
        "bandwidths": [130e6, 1e10],
    }


@pytest.mark.parametrize(
    ("rate", "sentence"),
    [
        (1e7, "fastest from 1 Mbit/s or less to 83 Mbit/s"),
        (1e9, "fastest from 130 Mbit/s to 10 Gbit/s or more"),
    ],
)
def test_a_limit_is_open_at_the_end_of_the_simulated_bandwidths(rate, sentence):
    assert find_answer(RACE, rate, None).describe_bandwidths() == f"Of these settings, it is {sentence}."


def test_the_first_of_a_tie_lasts_until_it_is_beaten():
    race = build_race({"low": (1.9, 0), "dense": (1, 1e8)}, math.log(1.1))
    answer = find_answer(race, 1e8, "dense")
    # The other choice is 10% faster at 137.5 Mbit/s.
    assert answer.describe_bandwidths().endswith("fastest or tied from 1 Mbit/s or less to 130 Mbit/s.")
    assert answer.to_dict()["methods"] == ["low", "dense"]
    assert answer.to_dict()["tie_cost"] == pytest.approx(2 / 1.9 * 1.1 - 1)


@pytest.mark.parametrize("baseline", [None, "dense"])
def test_the_time_has_no_interval_without_a_multiplier(baseline):
    assert find_answer(RACE, 1e9, baseline).interval == pytest.approx((1.1, 1.1))


def test_a_choice_that_misses_the_target_has_only_a_least_factor():
    race = replace(RACE.select({"low", "dense"}), bounds={"slow": dict.fromkeys(RATES, 9.0)})
    assert find_answer(race, 1e7, None).leads["slow"] == (pytest.approx(4.5), pytest.approx(4.5 / 1.1), None, "≥")
