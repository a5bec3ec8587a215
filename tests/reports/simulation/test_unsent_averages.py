"""A score that needs other replicas' parameters is not reached before those can arrive."""

from dataclasses import replace

import numpy as np
import pytest

import simdist
from simdist._src.extras.studies.comparison import build_comparison
from simdist._src.reports.compare.loss_metrics import UNSENT_SECONDS, bytes_to_loss, time_to_loss
from simdist._src.reports.compare.unsent_averages import count_unsent_bytes
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.reports.simulation.unsent_averages import charge_unsent_averages
from simdist.schedules import MuLoCo
from tests.extras.planner.user_methods import TakingTurns
from tests.training.parallelism import streamed_models
from tests.training.parallelism.test_streaming import describe_module
from tests.training.schedules.test_invariants import CASES, MODEL, REPLICAS, SHARDS, STEPS, all_reduce, configure

RATE = 1e3
SETTINGS = {"evaluation": {"every": 1}, "network": {"topology": "star", "bandwidth": RATE, "latency": 0}}
ALL_REDUCE = all_reduce(MODEL) / (REPLICAS * SHARDS)


def train(name, folder, **changes):
    return simdist.run(configure(name, **SETTINGS | changes), out=folder / "run", progress=False)


def forget_drift(run):
    """Return the run as release 0.6.0 would have stored it."""
    return replace(run, steps={**run.steps, "scored_drift": np.full(len(run.steps["step"]), np.nan)})


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("name", CASES)
def test_no_schedule_reaches_the_score_of_unequal_replicas_for_free(name, tmp_path):
    run = train(name, tmp_path).record
    differs = run.steps["scored_drift"] > 1e-9
    for stored in (run, forget_drift(run)):
        unsent = count_unsent_bytes(stored)
        seconds = charge_unsent_averages(stored).steps.get(UNSENT_SECONDS, np.zeros(len(unsent)))
        assert unsent[differs].all()
        assert (seconds >= 0.99 * 8 * unsent / RATE).all()
        assert not unsent.any() or configure(name).schedule.differs
    assert not count_unsent_bytes(run)[run.steps["scored_drift"] < 1e-9].any()


@pytest.mark.parametrize(
    ("name", "changes", "size", "held"),
    [
        ("muloco", {}, CASES["muloco"].sent / 2 / (REPLICAS * SHARDS), [3, 6]),
        ("diloco", {"evaluation": {"every": 0}}, ALL_REDUCE, [3, 6]),
        ("diloco", {"evaluation": {"every": 1, "of": "each"}}, 0, []),
        ("savic", {}, ALL_REDUCE, [3, 6]),
        ("sparta", {}, ALL_REDUCE, []),
        ("gossip", {"wire": {"params": "bf16"}}, ALL_REDUCE / 4, []),
        ("fedavg", {}, 0, []),
    ],
)
def test_the_exchange_is_the_runs_own_synchronization_or_an_all_reduce(name, changes, size, held, tmp_path):
    run = train(name, tmp_path, **changes).record
    expected = [0 if step in held else size for step in range(1, STEPS + 1)]
    assert count_unsent_bytes(run) == pytest.approx(expected)
    assert count_unsent_bytes(forget_drift(run)) == pytest.approx(expected)
    own = replace(run, scenario={**run.scenario, "schedule": {"name": "mine.py:Mine"}})
    validated = np.isfinite(run.steps["val_loss"])
    assert count_unsent_bytes(own)[validated] == pytest.approx(np.array(expected)[validated])


class OwnMuLoCo(MuLoCo):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("every", [3, 4])
@pytest.mark.parametrize(
    ("schedule", "size"),
    [(TakingTurns(every=3), ALL_REDUCE), (OwnMuLoCo(every=3), CASES["muloco"].sent / 2 / (REPLICAS * SHARDS))],
)
def test_a_users_average_is_charged_alike_wherever_the_validations_fall(schedule, size, every, tmp_path):
    run = train("diloco", tmp_path, schedule=schedule, evaluation={"every": every}).record
    assert count_unsent_bytes(run)[-1] == pytest.approx(size)


def test_every_time_to_a_validation_loss_includes_the_exchange(tmp_path):
    trained = train("diloco", tmp_path)
    [retimed] = trained.retime(bandwidth=[2 * RATE])
    target = float(trained.steps.val_loss[0])
    exchange = 8 * ALL_REDUCE / RATE
    slow = trained.steps.simulated_seconds[0] + exchange
    fast = retimed.steps.simulated_seconds[0] + exchange / 2
    comparison = build_comparison([tmp_path], target)
    [run] = comparison.shown_runs
    assert [*comparison.time_curves.values()] == [pytest.approx({RATE: slow, 2 * RATE: fast})]
    assert any("evaluation.of=each" in caution for caution in comparison.cautions)
    simulator = RunSimulator()
    for steps in (
        simulator.simulate(run, {"network.bandwidth": 2 * RATE}),
        simulator.simulate_curve(run, {}, [RATE, 2 * RATE])[2 * RATE],
        simulator.add_bandwidths(replace(run, retimed=()), [2 * RATE]).retimed[0].steps,
    ):
        assert time_to_loss(steps, target) == pytest.approx(fast)
    assert bytes_to_loss(run.steps, target) == pytest.approx(trained.steps.sent_bytes_per_worker[0] + ALL_REDUCE)
    assert time_to_loss(run.steps, 1e9, "training") == trained.steps.simulated_seconds[0]


@pytest.mark.slow
def test_frozen_parameters_are_not_exchanged(tmp_path):
    run = train("gossip", tmp_path, steps=1, workload=describe_module("Frozen"))
    trained = sum(x.numel() for x in streamed_models.Frozen().parameters() if x.requires_grad)
    assert run.summary["trained_parameters"] == trained < run.summary["parameters"]
    assert count_unsent_bytes(run.record) == pytest.approx([ALL_REDUCE * 8 * trained / MODEL])
