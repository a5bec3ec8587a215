"""The hyperparameter search finds the minimum of closed-form losses and reports whether it is bracketed."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from simdist._src.extras.studies.grid import TuningGrid
from simdist._src.extras.studies.search import CoordinateSearch, RunLosses, SearchResult, TuningTrial
from simdist.errors import InputError

Loss = Callable[..., float]


def anything(value: Any) -> bool:
    return bool(value >= 0) if not isinstance(value, str) else True


def found(
    loss: Loss,
    grids: dict[str, Sequence[Any]],
    trials: int = 40,
    seeds: Sequence[int] = (1, 2),
    fits: dict[str, Callable[[Any], bool]] | None = None,
) -> tuple[SearchResult, list[TuningTrial]]:
    """Search with ``loss(seed, values...)``; return what was found, and all trials in the order of their first run."""
    made = {key: TuningGrid.from_values(key, values, (fits or {}).get(key, anything)) for key, values in grids.items()}
    search = CoordinateSearch(made, seeds, trials)
    assert [len(search.asked) + later for later in search.remaining_runs] == [*search.run_count_range]
    while search.asked:
        done = sum(len(trial.results) for trial in search.trials)
        assert (
            0
            <= search.remaining_runs[0]
            <= search.remaining_runs[1]
            <= search.run_count_range[1] - done - len(search.asked)
        )
        search.answer([RunLosses(loss(seed, *trial.changes.values()), 10.0) for trial, seed in search.asked])
    assert search.result is not None
    assert search.remaining_runs == (0, 0)
    return search.result, search.trials


@pytest.mark.slow
@given(best=st.floats(1e-5, 10), ratio=st.sampled_from([2, 3, 10**0.5]), count=st.integers(2, 5))
@settings(max_examples=50)
def test_a_grid_widens_by_its_ratio_until_the_best_is_bracketed(best: float, ratio: float, count: int) -> None:
    values = [0.01 * ratio**power for power in range(count)]
    result, trials = found(lambda _, lr: 2 + abs(math.log(lr / best)) / 100, {"lr": values}, 100)
    assert result.bracketed == {"lr": True}
    assert abs(math.log(result.chosen.changes["lr"] / best)) <= math.log(ratio) / 2 * 1.05
    tried = sorted(trial.changes["lr"] for trial in trials)
    assert tried[0] < result.chosen.changes["lr"] < tried[-1]
    assert len(trials) <= count + abs(math.log(best / 0.01, ratio)) + 3, "nothing is tried beyond need"


def test_a_budget_that_ends_first_is_told() -> None:
    result, trials = found(lambda _, lr: 2 - lr / 1e9, {"lr": [1.0, 2.0]}, trials=5)
    assert len(trials) == 5
    assert (result.chosen.changes, result.bracketed) == ({"lr": 16.0}, {"lr": False})


@pytest.mark.slow
@given(st.floats(-2, 2), st.floats(-2, 2), st.floats(-0.9, 0.9))
@settings(max_examples=50)
def test_no_step_on_any_grid_improves_what_is_chosen(x: float, y: float, together: float) -> None:
    """Also where keys depend on each other; settings are never tried twice."""

    def loss(_: int, a: float, b: float) -> float:
        u, v = math.log10(a) - x, math.log10(b) - y
        return 2 + 0.01 * (u * u + v * v + 2 * together * u * v)

    result, trials = found(loss, {"a": [0.1, 1.0, 10.0], "b": [0.1, 1.0, 10.0]}, 200)
    assert result.bracketed == {"a": True, "b": True}
    a, b = result.chosen.changes.values()
    for one, other in ((a * 10, b), (a / 10, b), (a, b * 10), (a, b / 10)):
        assert loss(0, one, other) >= loss(0, a, b) - 1e-9
    assert len({repr(trial.changes) for trial in trials}) == len(trials)


def test_all_grids_get_their_turn_before_one_takes_the_budget() -> None:
    result, trials = found(lambda _, a, b: 5 - math.log(a) / 100 + abs(b - 3), {"a": [1.0, 2.0], "b": [1, 2, 3]}, 8)
    assert len(trials) == 8
    assert result.chosen.changes["b"] == 3
    assert not result.bracketed["a"]


def test_weight_decay_moves_against_the_learning_rate() -> None:
    """So that a step of the rate keeps their product, which is what acts."""
    grids = {"optimizer.lr": [0.01, 0.1, 1.0], "optimizer.weight_decay": [0.0, 0.1, 1.0]}
    result, trials = found(lambda _, lr, wd: 2 + abs(lr - 1) / 9 + abs(lr * wd - 0.01), grids)
    first = [trial.changes for trial in trials[:3]]
    assert [one["optimizer.lr"] * one["optimizer.weight_decay"] for one in first] == pytest.approx([0.01] * 3)
    assert result.chosen.changes == {"optimizer.lr": 1.0, "optimizer.weight_decay": 0.01}


def test_words_are_all_tried_and_whole_numbers_stay_whole() -> None:
    best = {"a": 3.0, "b": 1.0, "c": 2.0}
    grids: dict[str, Sequence[Any]] = {"word": ["a", "b", "c"], "rank": [4, 8]}
    rank = {"rank": lambda value: value >= 1 and value == int(value)}
    result, _ = found(lambda _, word, rank: best[word] + rank / 100, grids, fits=rank)
    assert result.chosen.changes == {"word": "b", "rank": 1}
    assert result.bracketed == {"word": True, "rank": True}, "nothing lies below rank 1"
    assert isinstance(result.chosen.changes["rank"], int)


def test_shares_go_on_by_their_distance_from_one() -> None:
    below_one = {"mu": lambda value: 0 <= value < 1}
    result, trials = found(lambda _, mu: 2 + abs(mu - 0.98), {"mu": [0.8, 0.9, 0.95]}, fits=below_one)
    assert [trial.changes["mu"] for trial in trials] == [0.8, 0.9, 0.95, 0.975, 0.9875]
    assert result.chosen.changes == {"mu": 0.975}


def test_hopeless_settings_get_one_seed_and_the_chosen_one_all() -> None:
    losses = {0.1: [2.0, 9.0], 0.2: [2.5, 2.5], 0.4: [4.0, 4.0], 0.8: [math.inf, 0.0], 0.05: [5.0, 5.0]}
    result, trials = found(lambda seed, lr: losses[lr][seed - 1], {"lr": [0.1, 0.2, 0.4, 0.8]}, 5)
    assert {trial.changes["lr"]: len(trial.results) for trial in trials} == {0.1: 2, 0.2: 2, 0.4: 1, 0.8: 1}
    assert (result.chosen.changes, result.chosen.loss) == ({"lr": 0.2}, 2.5)


def test_what_diverges_leads_to_smaller_values() -> None:
    result, _ = found(lambda _, lr: math.inf if lr > 0.1 else 2 + abs(math.log(lr / 0.05)), {"lr": [1.0, 2.0, 4.0]})
    assert result.chosen.changes["lr"] == 0.0625


@pytest.mark.parametrize("values", [[0.1], [0.1, 0.1], [0, 0.1], [-1.0, 1.0, 2.0]])
def test_grids_that_cannot_go_on_are_refused(values: list[float]) -> None:
    with pytest.raises(InputError, match=r"lr: got \[.*at least two"):
        TuningGrid.from_values("lr", values, anything)


def test_a_key_without_an_effect_keeps_its_value_and_is_bracketed():
    result, trials = found(lambda seed, lr, unused: abs(math.log(lr)), {"lr": [0.5, 1.0, 2.0], "unused": [1, 2, 4]})
    assert result.chosen.changes == {"lr": 1.0, "unused": 2}
    assert (result.bracketed, len(trials)) == ({"lr": True, "unused": True}, 5)


def test_a_key_stays_bracketed_if_the_trials_end_after_another_key_has_moved():
    grids = {"lr": [0.5, 1.0, 2.0], "size": [1.0, 2.0, 4.0]}
    result, _ = found(lambda seed, lr, size: abs(math.log(lr)) - size, grids, trials=5)
    assert (result.chosen.changes, result.bracketed) == ({"lr": 1.0, "size": 4.0}, {"lr": True, "size": False})
