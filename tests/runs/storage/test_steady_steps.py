"""A launched script's means cover whole periods of its traffic, without its setup and teardown."""

import numpy as np
import pytest

from simdist._src.runs.storage.steady_steps import TRAFFIC_COLUMNS, find_steady_steps

MODEL = 10**6


def summarize(steps, rows):
    """Return the steady steps, and their mean bytes in the group ``sites``, with a setup and a checkpoint added."""
    rows = [(1, "sites", "broadcast", "script", MODEL), *rows, (steps, "site", "all_gather", "checkpoint", 3 * MODEL)]
    steady = find_steady_steps(dict(zip(TRAFFIC_COLUMNS, zip(*rows, strict=True), strict=True)), steps)
    sent = [sum(row[-1] for row in rows if row[:2] == (step, "sites")) for step in range(1, steps + 1)]
    return steady, steady.average(np.cumsum(sent))


def synchronize(steps, size=MODEL, group="sites"):
    return [(step, group, "all_reduce", "script", size) for step in steps]


@pytest.mark.slow
@pytest.mark.parametrize("within_site", [0, 4, 20 * MODEL])
@pytest.mark.parametrize("period", [1, 2, 3, 10])
def test_mean_is_that_of_a_period_at_any_run_length(period, within_site):
    for steps in range(max(3, period), 4 * period + 3):
        for first in range(1, period + 1) if steps >= 2 * period else [period]:
            rows = synchronize(range(first, steps + 1, period)) + synchronize(range(1, steps + 1), within_site, "site")
            steady, mean = summarize(steps, rows)
            if (steps, period) == (3, 2):  # one inner step cannot be told from a setup, a step and a teardown
                continue
            assert (steady.period, mean) == (period, pytest.approx(MODEL / period)), (steps, first)
            assert (steady.note is None) == (steps >= 2 * period), (steps, first)


def test_nested_periods_give_the_longer_one():
    steady, mean = summarize(25, synchronize(range(2, 26, 2)) + synchronize(range(6, 26, 6), 2 * MODEL))
    assert (steady.period, mean) == (6, pytest.approx(5 * MODEL / 6))


def test_rare_small_transfers_make_no_period():
    assert summarize(20, synchronize(range(1, 21)) + synchronize([2, 7, 14], 8))[0] == (2, 19, 1, None)


@pytest.mark.parametrize(
    "rows",
    [synchronize([2, 4, 8, 16]), synchronize(range(1, 21)) + synchronize([20], 5 * MODEL)],
    ids=["growing period", "large last step"],
)
def test_irregular_traffic_gets_a_note(rows):
    steady, _ = summarize(20, rows)
    assert (steady.first, steady.last) == (2, 19)
    assert steady.note is not None


@pytest.mark.parametrize("period", [1, 2, 5])
@pytest.mark.parametrize("warmup", [3, 10, 40])
def test_an_initial_phase_of_any_length_is_left_out(warmup, period):
    steps = warmup + 3 * period + 2
    thin = synchronize(range(warmup + period, steps + 1, period), MODEL // 100)
    steady, mean = summarize(steps, synchronize(range(1, warmup + 1)) + thin)
    assert steady.first > warmup
    assert (steady.period, mean) == (period, pytest.approx(MODEL // 100 / period))
    assert f"1 to {warmup}," in steady.note


@pytest.mark.parametrize("steps", range(3, 9))
def test_a_few_bytes_that_only_the_second_step_sends_are_left_out(steps):
    rebuild = [(2, "sites", "broadcast", "ddp_sync", 8)] * 2
    steady, mean = summarize(steps, synchronize(range(1, steps + 1)) + rebuild)
    assert (steady.first, mean) == (3, MODEL)
    assert (steady.note is None) == (steps > 3)


def test_of_three_steps_the_second_is_kept_if_the_third_lacks_its_synchronization():
    steady, mean = summarize(3, synchronize([2]) + synchronize([2], 8))
    assert (steady.first, steady.last, mean) == (2, 2, MODEL + 8)
    assert steady.note is not None


def test_traffic_that_keeps_growing_has_no_steady_phase():
    rows = [row for step in range(1, 41) for row in synchronize([step], step * MODEL)]
    assert summarize(40, rows)[0][:3] == (2, 39, None)
