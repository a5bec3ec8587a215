"""``overlap.buckets: auto`` takes the fastest number, and runs, retimings, plans and real jobs all take the same."""

import json
import random

import pytest
import torch

import simdist
from simdist._src.clock.timing.compute.stragglers import Lognormal, Occasional, sample_steps
from simdist._src.extras.measurement.methods import prepare_scenario
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.runs.replay.core import replay
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_step_simulator
from simdist.errors import InputError
from simdist.optim import build_optimizer
from simdist.timing.overlap import Dataflow
from tests.extras.planner.drawn_directions import find_bucket_change, write_trace
from tests.runs import resumed_runs

call = resumed_runs.call
BASE = {
    "steps": 3,
    "workload": {"name": "byte_gpt", "width": 16, "depth": 4, "heads": 2, "context": 8, "validation_batches": 1},
    "mesh": {"replicas": 2},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "network": {"topology": "star", "bandwidth": "100Mbit/s", "latency": "1us"},
    "compute": {"device": "a100"},
    "overlap": {"policy": "dataflow", "buckets": "auto"},
}
#: The four blocks and the root are five units.
COUNTS = (1, 2, 4, 5)
ORTH_DION = {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}}
WARM_UP = {"compression.replicas": {"name": "powersgd", "rank": 1, "start": 1}, "network.latency": "100us"}
FAR = {**ORTH_DION, "network.latency": "10ms"}


def configure(changes=()):
    return override(simdist.Scenario.from_dict(BASE), dict(changes))


def train(folder, changes=()):
    return simdist.run(configure(changes), folder, progress=False)


def list_times(run):
    return run.steps.simulated_seconds.tolist()


def draw_changes(seed):
    draw = random.Random(seed)
    return {
        **draw.choice([{}, ORTH_DION, {"optimizer": {"name": "muon", "lr": 0.02}}]),
        "mesh.shards": draw.choice([1, 2]),
        "accumulate": draw.choice([1, 1, 6]),
        "accumulate_sync": draw.choice(["every", "last"]),
        "network.bandwidth": 10 ** draw.uniform(7, 10),
        "network.latency": 10 ** draw.uniform(-6, -2),
        "compute.device": draw.choice(["a100", "cpu-core"]),
        "overlap.in_turn": draw.random() < 0.7,
    }


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("seed", range(12))
def test_runs_retimings_and_plans_take_the_fastest_number(tmp_path, seed):
    changes = draw_changes(seed)
    run = train(tmp_path, changes)
    fixed = dict(zip(COUNTS, run.retime({"overlap.buckets": [*COUNTS]}), strict=True))
    taken = run.summary["buckets"]
    assert list_times(fixed[taken]) == list_times(run)
    assert list_times(run)[0] == pytest.approx(min(list_times(one)[0] for one in fixed.values()), rel=1e-8)
    assert fixed[taken].summary["buckets"] is None
    [again] = run.retime({"overlap.buckets": "auto"})
    assert (list_times(again), again.summary["buckets"]) == (list_times(run), taken)
    planned = simdist.plan(configure(changes), {"steps": 3})
    assert planned.to_dict()["buckets"] == taken
    assert 3 * planned.step_seconds == pytest.approx(list_times(run)[-1])


def test_the_number_follows_the_link_and_is_printed(call, tmp_path):
    run = train(tmp_path / "run", ORTH_DION)
    near, far = run.retime(latency=["1us", "10ms"])
    assert [near.summary["buckets"], far.summary["buckets"]] == [4, 1]
    _, text, _ = call("retime", run.folder, "network.latency=1us,10ms")
    rows = {tuple(line.split()[:2]) for line in text.splitlines() if line.split()[:1] in (["1us"], ["10ms"])}
    assert rows == {("1us", "4"), ("10ms", "1")}


def test_a_warm_up_takes_its_own_number_and_the_summary_names_both(tmp_path):
    summary = train(tmp_path, WARM_UP).summary
    assert summary["buckets"] == simdist.plan(configure(WARM_UP)).to_dict()["buckets"]
    assert summary["other_buckets"] == [train(tmp_path / "adamw", {"network.latency": "100us"}).summary["buckets"]]


@pytest.mark.parametrize("changes", [{"mesh.replicas": 1}, {"schedule": {"name": "diloco", "every": 2}}])
def test_steps_without_buckets_take_no_number(changes):
    assert "buckets" not in plan(configure(changes)).to_dict()


def test_constant_stragglers_choose_as_a_slower_device_does(tmp_path):
    slow = {"compute.stragglers": {"name": "occasional", "probability": 1.0, "factor": 1000}}
    steady = ORTH_DION
    expected = plan(configure({**steady, "compute.speeds": {0: 0.001, 1: 0.001}})).to_dict()["buckets"]
    assert plan(configure(steady)).to_dict()["buckets"] != expected
    assert plan(configure(steady | slow)).to_dict()["buckets"] == expected
    assert simdist.plan(configure(steady | slow)).to_dict()["buckets"] == expected


def test_the_choice_follows_the_usual_rate_of_a_trace_and_not_its_peak(tmp_path):
    planned = plan(configure({**ORTH_DION, "network.bandwidth": 1e11}))

    def choose(changes):
        return build_step_simulator(override(planned.scenario, changes)).choose_buckets(planned.ops[0])

    trace = write_trace(tmp_path / "rates.csv", [(0.0, 1), (1.0, 0.001)], period=1000)
    assert choose(trace) == choose({"network.bandwidth": 1e8}) != choose({})


@pytest.mark.parametrize(("workers", "draws"), [(2, 8), (32, 4), (43, 2), (200, 1)])
def test_larger_meshes_choose_on_fewer_draws_of_stragglers(monkeypatch, workers, draws):
    counts = set()

    def sample(stragglers, size, count):
        counts.add(count)
        return ()

    planned = plan(configure({"mesh.replicas": workers}))
    monkeypatch.setattr("simdist._src.runs.timing_builders.sample_steps", sample)
    slowed = override(planned.scenario, {"compute.stragglers": {"name": "lognormal", "sigma": 0.3}})
    build_step_simulator(slowed).choose_buckets(planned.ops[0])
    assert counts == {draws}


def test_drawn_stragglers_have_the_mean_severity():
    def estimate(stragglers):
        return sum(weight * (max(factors) - 1) for factors, weight in sample_steps(stragglers, 4, 8))

    assert estimate(Occasional(probability=1e-4, factor=9)) == pytest.approx(8 * (1 - 0.9999**4))
    assert sample_steps(Occasional(probability=0, factor=9), 4, 8) == ()
    at = Lognormal(sigma=1).slowness(4)
    mean = sum(max(at(step)) - 1 for step in range(1, 2001)) / 2000
    assert estimate(Lognormal(sigma=1)) == pytest.approx(mean, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(
    "condition",
    [
        {"compute.stragglers": {"name": "occasional", "probability": 0.3, "factor": 3}},
        {"compute.stragglers": {"name": "lognormal", "sigma": 0.5}},
        {"network.jitter": {"sigma": 0.5, "every": "1s"}},
    ],
)
def test_no_slightly_longer_link_shortens_a_step_under_varying_conditions(condition):
    wide = {**ORTH_DION, "workload.width": 64, "workload.context": 16, "compute.device": "cpu-core"}
    planned = plan(configure({**wide, "network.bandwidth": "10Mbit/s"}))
    scenario = override(planned.scenario, condition)
    steps = planned.recorded_steps.select([1] * 200)
    # The choice without the condition changes at another latency, which must not show either.
    changes = [find_bucket_change(planned.ops[0], one, 1e-6, 0.1) for one in (planned.scenario, scenario)]
    assert changes[0]
    for links in filter(None, changes):
        nearer, farther = (replay(steps, override(scenario, {"network.latency": one})).seconds for one in links)
        assert farther >= 0.99 * nearer


@pytest.mark.slow(quick=1)
@pytest.mark.parametrize("changes", [WARM_UP, FAR, {}])
def test_the_event_clock_takes_the_numbers_of_lockstep(tmp_path, changes):
    lockstep = train(tmp_path / "lockstep", changes)
    events = train(tmp_path / "events", {**changes, "engine.lockstep": False})
    assert events.summary["buckets"] == lockstep.summary["buckets"]
    assert list_times(events) == pytest.approx(list_times(lockstep))


@pytest.mark.slow
@pytest.mark.parametrize("changes", [FAR, {}])
def test_the_stages_of_a_pipeline_share_one_number(tmp_path, changes):
    changes = {**changes, "mesh.stages": 2, "accumulate": 10, "steps": 2}
    run = train(tmp_path, changes)
    [fixed] = run.retime({"overlap.buckets": run.summary["buckets"]})
    assert list_times(fixed) == list_times(run)
    for shortcuts in (False, True):
        assert 2 * plan(configure(changes), SimulatorCache(shortcuts)).step_seconds == pytest.approx(
            list_times(run)[-1]
        )


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [True, False])
def test_a_resumed_run_has_the_same_times_and_numbers(tmp_path, lockstep):
    changes = {**WARM_UP, "steps": 4, "checkpoint": {"every": 2, "keep": 9}, "engine.lockstep": lockstep}
    whole = train(tmp_path / "whole", changes)
    resumed = simdist.resume(resumed_runs.cut(whole.folder, "cut", 2), progress=False)
    resumed_runs.same_run(whole.folder, resumed.folder)


@pytest.mark.parametrize("changes", [FAR, {}])
def test_a_real_job_takes_the_number_of_the_plan(changes, capsys):
    scenario = configure(changes)
    planned = plan(scenario).to_dict()["buckets"]
    state = torch.get_rng_state()
    with pytest.warns(UserWarning, match="mesh.replicas"):
        optimizer, _ = build_optimizer(scenario, torch.nn.Linear(4, 4, device="meta").to_empty(device="cpu"))
    assert optimizer._cache.buckets == prepare_scenario(scenario).overlap.buckets == planned
    assert f"takes {planned}" in capsys.readouterr().err
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize(("summary", "expected"), [('{"buckets": 2}', 2), ("{}", 8)])
def test_a_job_whose_scenario_cannot_be_planned_takes_the_number_of_its_run(tmp_path, monkeypatch, summary, expected):
    def fail(scenario):
        raise InputError("no shapes")

    monkeypatch.setattr("simdist._src.extras.planner.job_buckets.plan_buckets", fail)
    (tmp_path / "scenario.yaml").write_text(configure().to_yaml())
    (tmp_path / "summary.json").write_text(summary)
    with pytest.warns(UserWarning, match="mesh.replicas"):
        optimizer, _ = build_optimizer(tmp_path, torch.nn.Linear(4, 4))
    assert optimizer._cache.buckets == expected


@pytest.mark.parametrize("value", [0, "many", True, 1.5])
def test_other_values_are_rejected(value):
    with pytest.raises(InputError, match=f"buckets.*{value}"):
        Dataflow(buckets=value)


@pytest.mark.slow
def test_plans_on_slow_links_use_auto_and_keep_the_number_of_an_earlier_release(call, tmp_path):
    command = [
        "plan",
        "gpt2-124m",
        "--set=workload.depth=2",
        "--sites=2",
        "--link=1Gbit/s,30ms",
        "--over=accumulate=1,2",
    ]
    assert call(*command)[1].count("chosen by overlap.buckets=auto") == 2
    assert call(*command, "--out", tmp_path / "plans", "--set=overlap.buckets=1")[0] == 0
    assert call(*command, "--out", tmp_path / "plans")[0] == 2
    for file in tmp_path.glob("plans/*/environment.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"format_version": 7}))
    status, text, _ = call(*command, "--out", tmp_path / "plans")
    assert (status, "overlap.buckets=1" in text) == (0, True)


def test_drawn_rates_are_those_of_the_slowest_link_of_each_kind(tmp_path):
    def draw(changes):
        network = configure({"network.bandwidth": 2**26, **changes}).network.network(2)
        return [({*(one.capacities / 2**26).tolist()}, times) for one, times in network.draw_constant_rates(8, 1.0)]

    trace = write_trace(tmp_path / "rates.csv", [(0.0, 1), (200.0, 0.501), (400.0, 0.499), (700.0, 0)], period=800)
    assert draw(trace) == [({1.0}, 2), ({0.5}, 5)]
    assert draw({"network.outages": [{"start": 0, "duration": 1}]}) == []
    assert all(
        len(rates) == 1 and max(rates) < 0.9 for rates, _ in draw({"network.jitter": {"sigma": 1, "every": "1us"}})
    )
