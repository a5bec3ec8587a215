"""The check of the search chooses on one seed, and evaluates that choice on the others."""

import pytest

from analysis.search.check import correct, evaluate
from analysis.search.grid import list_grid

LADDER = ["every 4", "every 8", "every 16", "not in the grid"]
CASE = {
    "days": {"AdamW": 50.0, "AdamW, one site": 4.0, "every 4": 1.5, "every 8": 1.2, "every 16": 1.0, "Other": 2.0},
    "first": "every 16",
    "ladders": {"AdamW": ["AdamW"], "every 8": LADDER},
    "least": {"AdamW": 1.0, "every 8": 0.5},
}


def test_the_grid_has_forty_settings():
    assert len({setting.name for setting in list_grid()}) == 40


def test_a_choice_is_compared_with_the_best_of_the_whole_grid_on_the_other_seeds():
    shared = {"AdamW": 1.0, "every 4": 1.0, "every 8": 1.0}
    seeds = [shared | {"every 16": longest, "Other": other} for longest, other in ((1.0, 9.0), (1.0, 0.25), (4.0, 1.0))]
    first, _, last = evaluate(CASE, seeds)
    assert first == {"choice": "every 16", "best": "Other", "loss": 1.0, "first": pytest.approx(1.0), "trained": 3}
    assert (last["choice"], last["best"], last["loss"]) == ("every 8", "every 16", pytest.approx(0.2))


def test_multipliers_are_corrected_for_the_model_of_a_case():
    expected = {"Muon": 0.5 ** ((20 / 3210) ** 0.2), "missed": float("inf")}
    assert correct({"Muon": 0.5, "missed": float("inf")}, "llama3.2-3b, 1Gbit/s,25ms") == pytest.approx(expected)
