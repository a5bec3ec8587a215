"""Keyed random numbers: the examples that each step samples, and seeding of user code."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.models.rng import sample_indices, seed_global_rngs


@pytest.mark.slow
@given(st.integers(0, 200), st.integers(1, 40), st.integers(1, 10**9), st.integers(1, 50))
def test_an_example_is_drawn_by_its_place_alone(first: int, count: int, below: int, step: int) -> None:
    """Whoever asks for it, with however many others."""
    whole = sample_indices(7, "batch", step, 0, first + count, below)
    assert torch.equal(sample_indices(7, "batch", step, first, count, below), whole[first:])
    assert int(whole.min()) >= 0
    assert int(whole.max()) < below


def test_places_differ_by_seed_purpose_and_step() -> None:
    found = [
        sample_indices(*key, 0, 64, 10**6)
        for key in ((0, "batch", 1), (1, "batch", 1), (0, "batch", 2), (0, "other", 1))
    ]
    assert not any(torch.equal(x, y) for i, x in enumerate(found) for y in found[:i])


def test_places_are_spread_evenly() -> None:
    """Chi-squared over 10 cells of 100,000 draws: 27.9 is exceeded once in a thousand keys, and this is one key."""
    counts = torch.bincount(sample_indices(0, "batch", 1, 0, 100_000, 10), minlength=10).double()
    assert float(((counts - 10_000) ** 2 / 10_000).sum()) < 27.9


def drawn() -> tuple[float, float, float]:
    return float(torch.rand(())), float(np.random.rand()), random.random()  # noqa: NPY002 - the global state is meant


def test_a_key_gives_its_numbers_whatever_was_drawn_before() -> None:
    found = []
    for seed in (1, 2):
        torch.manual_seed(seed)
        np.random.seed(seed)  # noqa: NPY002 - as above
        random.seed(seed)
        drawn()
        with seed_global_rngs("0/module/1/3"):
            found.append(drawn())
    assert found[0] == found[1]
    with seed_global_rngs("0/module/1/4"):
        other = drawn()
    assert all(x != y for x, y in zip(found[0], other, strict=True))


def test_the_generators_go_on_as_if_nothing_had_been() -> None:
    def numbers(between: bool) -> list[tuple[float, float, float]]:
        torch.manual_seed(5)
        np.random.seed(5)  # noqa: NPY002 - as above
        random.seed(5)
        found = [drawn()]
        if between:
            with seed_global_rngs("x"):
                drawn()
        return [*found, drawn()]

    assert numbers(False) == numbers(True)


def test_keys_within_keys_are_their_own() -> None:
    with seed_global_rngs("outer"):
        alone = [drawn(), drawn()]
    with seed_global_rngs("outer"):
        first = drawn()
        with seed_global_rngs("inner"), seed_global_rngs("innermost"):
            drawn()
        second = drawn()
    assert [first, second] == alone


def test_the_global_state_is_restored_after_contexts_have_ended_out_of_order() -> None:
    contexts = [seed_global_rngs("first"), seed_global_rngs("second")]
    original = np.random.get_bit_generator()
    for context in contexts:
        context.__enter__()
    for context in contexts:
        context.__exit__(None, None, None)
    before = str(np.random.get_state())  # noqa: NPY002 - as above
    with seed_global_rngs("outer"), seed_global_rngs("inner"):
        drawn()
    after = str(np.random.get_state())  # noqa: NPY002 - as above
    np.random.set_bit_generator(original)
    assert after == before


DRAWS = [lambda: torch.rand(1), lambda: np.random.rand(), random.random, lambda: None]  # noqa: NPY002 - as above


@pytest.mark.slow
@pytest.mark.parametrize("draw", DRAWS, ids=["torch", "numpy", "random", "nothing"])
def test_it_is_seen_whether_anything_was_drawn(draw: object) -> None:
    assert callable(draw)
    with seed_global_rngs("x", watched=True) as drawing:
        drew = draw() is not None
    assert drawing.used == drew
