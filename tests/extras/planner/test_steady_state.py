"""A plan's step is that of a long run, also if transfers cross the end of a period or a class reads the step."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import simdist
from simdist._src.extras.planner.cache_entries import parse_steps, serialize_steps
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_replacement import build_plan_points
from simdist._src.extras.planner.real_size import StudiedRun, compare_plans
from simdist._src.frontend.commands.plan_command import write_plan
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.runs.replay import mean_period
from simdist._src.runs.replay.core import replay
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.replay.recording import WORK_BUDGET
from simdist._src.runs.replay.steady_state import find_steady_state
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.sites import SiteLayout
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram
from simdist.errors import InputError
from simdist.schedules import DiLoCo
from tests.extras.planner.test_steady_period import PAIR, plan_default
from tests.extras.planner.user_methods import (
    EagerDiLoCo,
    GreedyLore,
    LateGossip,
    LateGossipProgram,
    StaleAverage,
    average,
)
from tests.training.schedules.test_invariants import BIAS, MATRIX, MODEL, configure

RATE = 1e4
STREAMING = {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 4}


def configure_pair(rate=RATE, latency=0.0, **changes):
    network = {"topology": "star", "bandwidth": rate, "latency": latency}
    return configure("every_step", **{"mesh": PAIR, "network": network, "evaluation": {"every": 0}, **changes})


class NumberedGossip(LateGossip):
    def program(self, job):
        return NumberedProgram(job, self)


class NumberedProgram(LateGossipProgram):
    def get_tag(self, number):
        return f"round {number}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule",
    [
        STREAMING,
        EagerDiLoCo(every=4),
        LateGossip(every=4),
        pytest.param(EagerDiLoCo(every=4, is_declared=True), marks=pytest.mark.slow),
        pytest.param(StaleAverage(every=4), marks=pytest.mark.slow),
        pytest.param(NumberedGossip(every=4), marks=pytest.mark.slow),
    ],
)
def test_a_slow_link_carries_one_model_per_round(schedule):
    estimate = plan_default(configure_pair(schedule=schedule))
    assert estimate.step_seconds == pytest.approx(8 * MODEL / RATE / 4, rel=1e-3)
    assert sum(estimate.sent.values()) == MODEL / 4
    assert sum(estimate.phases.values()) == pytest.approx(estimate.step_seconds)
    assert estimate.bottleneck.limit == "bandwidth"
    assert min(estimate.ledger.columns()["start_seconds"]) < 2 * estimate.steps * estimate.step_seconds
    cached = parse_steps(serialize_steps(estimate.recorded_steps))
    assert replay(cached, estimate.scenario).step_seconds == pytest.approx(estimate.step_seconds)


def test_a_backlog_that_takes_many_rounds_to_stall_the_workers_sets_the_pace():
    compute = plan_default(configure_pair(1e12, schedule=STREAMING)).step_seconds
    estimate = plan_default(configure_pair(8 * MODEL / 4 / (1.004 * compute), schedule=STREAMING))
    assert estimate.step_seconds == pytest.approx(1.004 * compute)
    assert estimate.split["exposed_comm_seconds"] == pytest.approx(0.004 * compute)
    assert estimate.startup is None


def test_messages_that_stay_in_flight_for_several_rounds_share_their_latency():
    estimate = plan_default(configure_pair(1e12, latency=3.0, schedule=LateGossip(every=1, delay=2, queued=False)))
    assert estimate.step_seconds == pytest.approx(2 * 3.0 / 3, rel=1e-3)


@pytest.mark.slow
def test_bursts_that_lie_many_rounds_apart_are_averaged():
    # Around the ring, two of four messages leave a host, and each of the four may be five rounds old.
    scenario = configure_pair(1e12, latency=3.0, schedule=LateGossip(every=1, delay=4, queued=False))
    estimate = plan_default(override(scenario, {"mesh.replicas": 4, "network.workers_per_host": 2}))
    assert estimate.step_seconds == pytest.approx(2 * 6.0 / (4 * 5), rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [STREAMING, LateGossip(every=4)])
def test_a_saved_plan_is_retimed_in_its_steady_state(schedule, tmp_path):
    write_plan(plan_default(configure_pair(1e9, schedule=schedule)), tmp_path / "plan")
    [retimed] = simdist.retime(tmp_path / "plan", {"network.bandwidth": RATE})
    assert retimed.summary["simulated_seconds"] == pytest.approx(8 * MODEL / RATE, rel=1e-3)


def count_lore_bytes(dense_share):
    """A compressed matrix sends eight scores and one row."""
    return BIAS + 2 * (dense_share * MATRIX + (1 - dense_share) * 2 * BIAS)


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_compressor_may_read_the_step(lockstep):
    scenario = configure_pair(compression={"replicas": GreedyLore(every=5, warmup=7)}, engine={"lockstep": lockstep})
    assert sum(plan_default(scenario).sent.values()) == pytest.approx(count_lore_bytes(1 / 5))
    assert sum(plan(override(scenario, {"steps": 20})).sent.values()) == pytest.approx(count_lore_bytes(10 / 20))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"every": 777}, {"every": 4, "warmup": 1000}])
def test_a_change_beyond_the_traced_steps_needs_a_declaration(settings):
    with pytest.raises(InputError, match=r"GreedyLore.*step_pattern"):
        plan_default(configure_pair(compression={"replicas": GreedyLore(**settings)}))
    estimate = plan_default(configure_pair(compression={"replicas": GreedyLore(**settings, is_declared=True)}))
    assert sum(estimate.sent.values()) == pytest.approx(count_lore_bytes(1 / settings["every"]))


class Midway(DiLoCo):
    def program(self, job):
        return MidwayProgram(job, self)


class MidwayProgram(OuterLoopProgram):
    async def synchronize(self, worker, state, step):
        if step % 8 == 5:
            await average(worker, self.get_shards(state))
        return await super().synchronize(worker, state, step)


@pytest.mark.slow
def test_a_subclass_does_not_inherit_which_steps_are_alike():
    scenario = configure_pair(schedule=Midway(every=8), steps=16)
    assert sum(plan_default(scenario).sent.values()) == sum(plan(scenario).sent.values()) == 2 * MODEL / 8


@pytest.mark.slow
@pytest.mark.parametrize(("form", "is_assumed"), [("active", True), ("pad_to_cap", False)])
def test_a_plan_states_the_rank_that_it_assumes(form, is_assumed):
    estimate = plan_default(configure_pair(optimizer={"name": "ada_orth_dion", "lr": 0.01, "wire_form": form}))
    assert any("initial rank" in note for note in estimate.notes) == is_assumed


@pytest.mark.slow
@pytest.mark.parametrize(("form", "has_winner"), [("active", False), ("pad_to_cap", True)])
def test_an_adaptive_rank_leaves_no_winner_at_real_size(form, has_winner, tmp_path):
    optimizer = {"name": "ada_orth_dion", "lr": 0.01, "wire_form": form}
    studied = StudiedRun(simdist.run(configure_pair(optimizer=optimizer), tmp_path, progress=False).record, 2, 14)
    small = {"workload.depth": 1, "workload.vocabulary": 512, "workload.context": 256}
    [cluster] = build_plan_points("gpt2-124m", small, {}, SiteLayout(2, 1, "1Gbit/s,30ms")).values()
    methods = {"AdamW": {}, "Adaptive": {"optimizer": optimizer}}
    multipliers = {"AdamW": TokenMultiplier(1.0, is_baseline=True), "Adaptive": TokenMultiplier(5.0)}
    comparison = compare_plans(cluster, methods, multipliers, small, studied={"Adaptive": studied})
    assert ("the assumed bytes hold" in comparison.conclusion) != has_winner
    assert ("ada_orth_dion" in comparison.conclusion) != has_winner


@pytest.mark.slow
def test_times_that_never_repeat_give_their_mean_and_a_note(monkeypatch):
    monkeypatch.setattr(mean_period, "find_steady_state", partial(find_steady_state, tolerance=-1.0))
    monkeypatch.setattr(EventSteps, "estimate_work", lambda self, workers: WORK_BUDGET)
    estimate = plan_default(configure_pair(1e12, latency=3.0, schedule=LateGossip(every=1, delay=2, queued=False)))
    assert estimate.step_seconds == pytest.approx(2 * 3.0 / 3, rel=1e-3)
    assert any("sample" in note for note in estimate.notes)


def search(durations, *lengths, **options):
    """Return the steady state of one worker whose periods take ``durations``, and the lengths that were simulated."""
    simulated = []

    def simulate(periods):
        simulated.append(periods)
        ends = np.cumsum(durations[:periods])
        return SimpleNamespace(list_ends=lambda: np.stack([ends, ends], axis=1))

    return find_steady_state(simulate, 1, [range(length // 2, length) for length in lengths], **options), simulated


def test_the_search_ends_once_a_late_change_of_pace_has_settled():
    durations = [1.0 + 0.1 * (number % 7) ** 2 / (number + 1) if number < 100 else 2.0 for number in range(512)]
    state, simulated = search(durations, 64, 128, 256, 512)
    assert (state.seconds, state.is_settled, simulated) == (pytest.approx(2.0), True, [64, 128, 256])


def test_a_search_that_exhausts_its_budget_gives_a_mean_and_its_uncertainty():
    durations = np.random.default_rng(0).uniform(1, 3, 64)
    state, simulated = search(durations, 16, 64)
    assert (state.periods, state.is_settled, simulated) == (range(32, 64), False, [16, 64])
    assert abs(state.seconds - 2) < state.error < 0.5


def test_a_run_that_ends_repeats_only_whole_windows():
    state, simulated = search([9.0, *20 * [1.0, 2.0, 6.0]], 16, 18, after=0)
    assert (state.periods, state.is_settled, simulated) == (range(9, 18), True, [16, 18])
    assert state.seconds == pytest.approx(3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AdamW", "SGD", "Adagrad"])
def test_a_fused_torch_optimizer_is_planned_as_it_runs(name, tmp_path):
    scenario = configure_pair(1e12, optimizer={"name": f"torch.optim:{name}", "lr": 0.01, "fused": True}, steps=2)
    trained = simdist.run(scenario, tmp_path, progress=False)
    assert 2 * plan(scenario).step_seconds == pytest.approx(trained.summary["simulated_seconds"])
