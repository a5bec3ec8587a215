"""Plans with stragglers, jitter, traces and outages, and samples of ``drawn_directions.py`` and ``drawn_means.py``."""

import pytest

import simdist
from simdist._src.extras.planner.step_range import estimate_step_range
from simdist._src.frontend.commands.plan_command import write_plan
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.replay.recording import WORK_BUDGET
from simdist._src.runs.scenario.overrides import override
from tests.extras.planner.drawn_directions import check_seed, explain_gain, measure_gain, write_trace
from tests.extras.planner.drawn_means import compare_seed
from tests.extras.planner.test_steady_period import plan_default
from tests.extras.planner.test_steady_state import configure_pair

JITTER = {"network.jitter": {"sigma": 0.05, "every": "1s"}}
DISTANT_STAR = {"topology": "star", "bandwidth": 200e9, "latency": 1e-3, "collectives": "nccl"}
DISTANT_OUTAGE = {"network.outages": [{"start": 3600, "duration": 60}]}


def test_a_plan_and_its_retiming_state_the_uncertainty_of_their_mean(tmp_path):
    steady = configure_pair(1e12)
    estimate = plan_default(override(steady, {"compute.stragglers": {"name": "lognormal", "sigma": 0.02}}))
    error = estimate.to_dict()["step_seconds_error"]
    assert 0 < error <= 0.01 * estimate.step_seconds
    assert any(f"uncertain by {error / estimate.step_seconds:.1%}" in note for note in estimate.notes)
    low, high = estimate.step_range
    estimate.__dict__["step_error"] = 0.0
    assert estimate_step_range(estimate) == pytest.approx((low + error, high - error))
    assert plan_default(steady).step_error == 0
    write_plan(estimate, tmp_path / "plan")
    [retimed] = simdist.retime(tmp_path / "plan", {"network.bandwidth": 1e12})
    assert retimed.summary["simulated_seconds"] == pytest.approx(estimate.step_seconds)


@pytest.mark.parametrize(
    ("stragglers", "factor"),
    [
        ({"name": "occasional", "probability": 0.25, "factor": 5}, 2),
        ({"name": "lognormal", "sigma": 1}, 1),
        ({"name": "trace"}, 1 + 8 / (2 * 10)),
    ],
)
def test_useful_compute_has_the_mean_slowdown(stragglers, factor, tmp_path):
    (tmp_path / "slow.csv").write_text("step,worker,slowness\n1,0,9\n10,1,1\n")
    path = {"path": str(tmp_path / "slow.csv")} if stragglers["name"] == "trace" else {}
    steady = configure_pair(1.0)  # so slow that few draws suffice
    before = plan_default(steady)
    after = plan_default(override(steady, {"compute.stragglers": {**stragglers, **path}}))
    assert after.utilisation * after.step_seconds == pytest.approx(factor * before.utilisation * before.step_seconds)


def test_a_plan_names_the_conditions_that_it_leaves_out(tmp_path):
    trace = write_trace(tmp_path / "rates.csv", [(0.0, 1), (500.0, 0.1)])
    notes = " ".join(plan_default(override(configure_pair(1e9), {**trace, **DISTANT_OUTAGE})).notes)
    assert "the first 500s of network.trace" in notes
    assert "network.outages, which last 60s" in notes


@pytest.mark.slow
@pytest.mark.parametrize(("model", "shards"), [("llama3.2-1b", 256), ("gpt2-1.5b", 128)])
def test_varying_links_keep_the_contention_of_small_collectives(model, shards):
    def time_step(changes):
        return simdist.plan(model, {"mesh.shards": shards, **changes}).step_seconds

    steady = time_step({})
    assert time_step(DISTANT_OUTAGE) == pytest.approx(steady)
    assert time_step({**DISTANT_OUTAGE, "steps": 1}) == pytest.approx(steady, rel=1e-6)
    assert steady <= time_step(JITTER) < 1.1 * steady


@pytest.mark.slow
def test_rare_stragglers_on_64_gpus_give_their_expectation():
    settings = {"mesh.replicas": 8, "mesh.shards": 8, "overlap.policy": "none"}
    base = simdist.plan("gpt2-124m", settings).to_dict()
    stragglers = {"name": "occasional", "probability": 0.001, "factor": 10}
    planned = simdist.plan("gpt2-124m", {**settings, "compute.stragglers": stragglers})
    expected = base["step_seconds"] + 9 * (1 - 0.999**64) * base["compute_seconds"]
    assert planned.step_seconds == pytest.approx(expected, rel=0.01)


@pytest.mark.slow
def test_gossip_on_unequal_sites_answers_within_the_budget(monkeypatch):
    works = []
    simulate = EventSteps.simulate

    def count(*args):
        replayed = simulate(*args)
        works.append(replayed.work)
        return replayed

    monkeypatch.setattr(EventSteps, "simulate", count)
    sites = ["4xh100,200Mbit/s,up=50Mbit/s,20ms", "2xa100,1Gbit/s,5ms", "2xrtx4090,1Gbit/s,5ms"]
    planned = simdist.plan("gpt2-124m", {"schedule": {"name": "gossip"}}, cluster=sites)
    assert 0 < sum(works) <= WORK_BUDGET
    assert any("uncertain by" in note for note in planned.notes)


def halve_bandwidth(settings):
    planned = simdist.plan("gpt2-124m", settings)
    return planned.recorded_steps, planned.scenario, {"network.bandwidth": planned.scenario.network.bandwidth / 2}


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"network.cards": 2}, {"compute.device": "b200"}])
def test_faster_nics_never_cost_more_compute(settings):
    assert measure_gain(*halve_bandwidth({"mesh.shards": 256, **settings})) <= 0


@pytest.mark.slow
def test_half_the_bandwidth_can_make_nccl_select_a_faster_algorithm():
    halved = halve_bandwidth({"mesh.replicas": 16, "mesh.shards": 1, "overlap.policy": "ddp", "network": DISTANT_STAR})
    assert measure_gain(*halved) == pytest.approx(0.02, abs=0.005)
    assert explain_gain(*halved)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_worse_conditions_shorten_a_drawn_step_only_by_nccls_selection(seed, tmp_path):
    assert all(gain.is_explained for gain in check_seed(seed, tmp_path, max_workers=128))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 4, 7])
def test_a_drawn_mean_is_that_of_a_long_run(seed, tmp_path):
    assert compare_seed(seed, tmp_path).is_covered
