"""The mean step of a cycle with stragglers or varying links, against closed forms."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy import stats

from simdist._src.clock.network.max_min_fairness import Sharing
from simdist._src.runs.replay import mean_period
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.replay.recording import WORK_BUDGET, Sample
from tests.extras.planner.drawn_directions import write_trace
from tests.runs.replay.test_bottleneck import MB, all_reduce, build_conditions, build_log, compute

#: On two workers, an all-reduce of one MB takes a second.
LINKS = {"topology": "star", "bandwidth": 8 * MB, "latency": 0}
BUDGET = WORK_BUDGET / 12


def time_cycle(steps, conditions, **options):
    recording = open_recording(steps)
    cycle = recording.select_cycle(range(1, recording.count_steps() + 1))
    return replay(cycle, conditions, shortcuts=True, **options)


def time_stragglers(stragglers, steps=1, workers=8, **options):
    """Return the mean of ``steps`` steps that compute for a second each, after which the workers synchronize."""
    conditions = build_conditions({**LINKS, "bandwidth": 1e15}, workers, compute={"stragglers": stragglers})
    cycle = [*(steps - 1) * [(compute(1.0),)], (compute(1.0), all_reduce(64))]
    return time_cycle(cycle, conditions, **options)


def time_trace(rows, folder, **settings):
    trace = write_trace(folder / "rates.csv", rows, **settings)["network.trace"]
    return time_cycle([(all_reduce(MB),)], build_conditions({**LINKS, "trace": trace}), budget=BUDGET)


@pytest.mark.parametrize(("probability", "seed"), [(1e-6, 0), (1e-3, 1), (0.2, 2)])
def test_occasional_stragglers_give_their_expectation(probability, seed):
    found = time_stragglers({"name": "occasional", "probability": probability, "factor": 10, "seed": seed})
    assert found.step_seconds - 1 == pytest.approx(9 * (1 - (1 - probability) ** 8), rel=1e-3)
    assert found.sample.draws == 8


@pytest.mark.parametrize("steps", [1, 4])
def test_workers_wait_for_the_largest_sum_of_their_random_steps(steps):
    factors = np.random.default_rng(1).lognormal(-(0.3**2) / 2, 0.3, (100_000, steps, 8))
    found = time_stragglers({"name": "lognormal", "sigma": 0.3}, steps, budget=BUDGET)
    assert abs(found.step_seconds - factors.mean(axis=1).max(axis=1).mean()) < found.step_error < 0.06


def test_a_sample_that_exhausts_its_budget_is_less_certain():
    stragglers = {"name": "lognormal", "sigma": 0.3}
    whole = time_stragglers(stragglers, 4, budget=BUDGET)
    short = time_stragglers(stragglers, 4, budget=whole.work / 2)
    assert short.sample.draws == pytest.approx(whole.sample.draws / 2, abs=1)
    assert short.step_error > max(whole.step_error, abs(short.step_seconds - whole.step_seconds))
    assert time_stragglers(stragglers, 4, sample=short.sample).columns == short.columns


def test_every_step_of_a_straggler_trace_counts(tmp_path):
    (tmp_path / "slow.csv").write_text("step,worker,slowness\n7,0,3\n7,1,2\n5000,2,101\n")
    found = time_stragglers({"name": "trace", "path": str(tmp_path / "slow.csv")})
    assert found.step_seconds - 1 == pytest.approx((2 + 100) / 5000, rel=1e-3)


@pytest.mark.parametrize("factor", [0.25, 0])
def test_a_slow_phase_of_a_trace_holds_fewer_steps(factor, tmp_path):
    found = time_trace([(0.0, 1), (3000.0, factor)], tmp_path, period=4000)
    assert abs(found.step_seconds - 1 / (0.75 + 0.25 * factor)) < found.step_error < 0.3


def test_a_constant_trace_is_a_constant_rate(tmp_path):
    found = time_trace([(0.0, 0.5), (0.1, 0.5)], tmp_path, period=0.2)
    assert (found.step_seconds, found.step_error) == (pytest.approx(2), 0)


def test_outages_do_not_change_the_step_of_a_long_run():
    conditions = build_conditions({**LINKS, "outages": [{"start": 0.5, "duration": 60}]})
    found = time_cycle([(all_reduce(MB),)], conditions)
    assert (found.step_seconds, found.step_error) == (pytest.approx(1), 0)


def test_all_cycles_meet_the_same_rates():
    conditions = build_conditions({**LINKS, "jitter": {"sigma": 0.5, "every": 1e5, "common": True}})
    step = (all_reduce(MB),)
    one, three = (time_cycle(steps, conditions, sample=Sample(4, 1)) for steps in ([step], 3 * [step]))
    events = time_cycle(build_log([[step, step]]), conditions, sample=Sample(4, 1))
    assert abs(one.step_seconds - 1) > 0.01
    assert [three.step_seconds, events.step_seconds] == pytest.approx(2 * [one.step_seconds], rel=1e-4)


def test_a_whole_straggler_trace_adds_no_uncertainty(tmp_path):
    (tmp_path / "slow.csv").write_text("step,worker,slowness\n7,0,3\n")
    found = time_stragglers({"name": "trace", "path": str(tmp_path / "slow.csv")})
    assert (found.step_seconds, found.step_error) == (pytest.approx(1 + 2 / 7), pytest.approx(0, abs=1e-6))


def test_the_sampling_error_of_delays_is_half_of_students_interval():
    delays = [0.1, 0.4, 0.2, 0.9]
    draws = [mean_period._Draw(None, np.ones((1, 1)), np.full((1, 1), x), np.ones(2), False, 0, 0) for x in delays]
    sampler = SimpleNamespace(_state=SimpleNamespace(seconds=1.0), _survey=None, _varies=False)
    times, noise, bias = mean_period._Sampler._combine(sampler, draws, 1)
    low, high = stats.ttest_1samp(delays, 0).confidence_interval()
    assert (times.sum(), noise, bias) == pytest.approx((1.4, (high - low) / 2, 0), rel=1e-3)


@pytest.mark.parametrize("is_cycle", [True, False])
def test_rates_that_change_a_million_times_in_a_step_are_sampled(is_cycle, monkeypatch):
    monkeypatch.setattr(mean_period, "_RATE_INTERVALS", 100)
    lookups = []
    look_up = Sharing.capacities_at

    def count(sharing, now):
        lookups.append(now)
        assert len(lookups) < 20_000
        return look_up(sharing, now)

    monkeypatch.setattr(Sharing, "capacities_at", count)
    steps = [(all_reduce(MB),)]
    conditions = build_conditions({**LINKS, "jitter": {"sigma": 0.3, "every": "1us"}})
    if is_cycle:
        found = time_cycle(steps, conditions, sample=Sample(2, 1))
    else:
        found = replay(open_recording(steps), conditions, samples_rates=True)
    # A transfer gets the lower rate of its two links at each instant, and not the mean of either.
    assert found.step_seconds == pytest.approx(1 / (2 * stats.norm.cdf(-0.3 / 2**0.5)), rel=0.05)


def test_sampling_keeps_rates_that_change_rarely():
    conditions = build_conditions({**LINKS, "jitter": {"sigma": 0.3, "every": "0.1s"}})
    exact, sampled = (
        replay(open_recording([(all_reduce(MB),)]), conditions, samples_rates=one) for one in (False, True)
    )
    assert sampled.seconds == pytest.approx(exact.seconds, rel=1e-12)
