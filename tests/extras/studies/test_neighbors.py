"""A planned study moves along the ladder of each method, for as long as that could beat the fastest."""

from types import SimpleNamespace

import pytest

from simdist._src.extras.studies import neighbors
from simdist._src.extras.studies.neighbors import choose_neighbors
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.planned_studies import LadderStep

SECONDS = [{"AdamW": 50.0}, {"every 4": 1.5, "every 8": 1.1, "every 16": 1.0, "every 32": 0.98}, {"k 8": 2, "k 4": 1}]
LADDERS = [[LadderStep(label=label, step_seconds=seconds) for label, seconds in one.items()] for one in SECONDS]


@pytest.mark.parametrize(
    ("multipliers", "expected"),
    [
        ({"AdamW": 1, "every 8": 1}, ["every 16"]),
        ({"AdamW": 1, "every 8": 1.5}, ["every 4", "every 16"]),
        ({"AdamW": 1, "every 8": 1.5, "every 4": 1.2}, ["every 16"]),
        ({"AdamW": 1, "every 16": 1}, []),
        ({"AdamW": 1, "every 16": 1.2}, ["every 8"]),
        ({"AdamW": 1, "every 8": 1.5, "k 8": 0.5}, ["every 4", "k 4"]),
        ({"AdamW": 1, "every 16": 1, "k 8": 0.9}, ["k 4"]),
        ({"AdamW": 1, "every 16": 1, "k 8": 1}, []),
        ({"AdamW": 1, "every 8": float("inf")}, ["every 4"]),
        ({"Mine": 1}, []),
    ],
)
def test_only_neighbors_that_could_beat_the_fastest_are_added(multipliers, expected):
    assert choose_neighbors(LADDERS, multipliers) == expected


@pytest.mark.parametrize(("least", "own", "expected"), [(0.5, 1.1, ["every 8"]), (1.0, 1.1, []), (1.0, 0.6, [])])
def test_a_milder_setting_needs_the_least_tokens_of_its_optimizer(least, own, expected):
    ladder = [step.model_copy(update={"least_multiplier": least}) for step in LADDERS[1]]
    assert choose_neighbors([ladder], {"Muon": 0.5, "every 16": own}) == expected


def test_a_setting_that_cannot_win_is_skipped_for_a_stronger_one_that_can():
    seconds = {"Muon": 9.0, "8-bit": 4.0, "4-bit": 1.5, "1-bit": 1.0}
    ladder = [LadderStep(label=label, step_seconds=one) for label, one in seconds.items()]
    local = [LadderStep(label="Local", step_seconds=1.0)]
    assert choose_neighbors([ladder, ladder, local], {"Muon": 0.5, "Local": 1.0}) == ["4-bit"]


def test_a_study_asks_only_for_new_neighbors_of_its_own_methods(monkeypatch, tmp_path):
    measured = {"every 8": TokenMultiplier(1.5, parameters=10**5), "k 8": TokenMultiplier(0.8, parameters=10**5)}
    monkeypatch.setattr(neighbors, "compare", lambda folders: measured if folders == [tmp_path] else None)
    monkeypatch.setattr(neighbors, "measure_token_multipliers", lambda comparison: comparison)
    planned = SimpleNamespace(ladders={"every 8": LADDERS[1], "k 8": LADDERS[2]}, parameters=10**5)
    study = SimpleNamespace(scaled_from=planned, rungs=(), methods=["every 8", "every 16"])
    assert neighbors.choose_next_methods(study, tmp_path) == ["every 4"]
    planned.parameters = 10**10  # where the milder setting saves too few tokens
    assert neighbors.choose_next_methods(study, tmp_path) == []
    planned.parameters = 10**5
    study.rungs = [{}]
    assert neighbors.choose_next_methods(study, tmp_path) == []
