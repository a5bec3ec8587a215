"""The rank or interval at which a method reaches the target utilization, for step times with a closed form."""

from operator import attrgetter
from types import SimpleNamespace

import pytest

from simdist.planner import ranking
from simdist.planner.candidates import CANDIDATES
from simdist.planner.core import plan
from simdist.planner.model_scenarios import build_plan_scenarios, vary_scenario

BY_LABEL = {candidate.label: candidate for candidate in CANDIDATES}


@pytest.fixture
def find(monkeypatch):
    """Find the setting of a method whose step takes ``seconds(setting)``, of which 3 per micro-batch are useful."""

    def find(label, seconds, target, ends=(), accumulate=1):
        candidate = BY_LABEL[label]
        read = attrgetter(candidate.key)
        (base,) = build_plan_scenarios("gpt2-124m", {"mesh.replicas": 2, "accumulate": accumulate}, {}).values()
        scenario = vary_scenario(base, candidate.settings)
        step = seconds(read(scenario))
        estimate = SimpleNamespace(scenario=scenario, step_seconds=step, utilisation=3 * accumulate / step)
        vars(estimate).update(steps=len(ends), _columns={"simulated_seconds": ends})
        monkeypatch.setattr(ranking, "estimate_step_seconds", lambda varied, simulators: seconds(read(varied)))
        return ranking._find_target_setting(candidate, estimate, target, None)[1:]

    return find


@pytest.mark.parametrize(("target", "rank"), [(0.1, 128), (0.3, 64), (3 / 7, 64), (0.6, 32), (0.61, 16), (0.97, 1)])
def test_the_rank_is_the_largest_that_reaches_the_target(find, target, rank):
    assert find("PowerSGD", lambda rank: 3 + rank / 16, target) == (32, rank, 3 / (3 + rank / 16))


def test_an_unreachable_target_gives_the_utilization_of_the_smallest_rank(find):
    assert find("PowerSGD", lambda rank: 4 + rank, 0.8) == (32, None, 0.6)


@pytest.mark.parametrize("accumulate", [1, 3])
def test_micro_batches_amortize_the_reduction(find, accumulate):
    found = find("AdamW", lambda count: 4 * count + 13, 0.5, accumulate=accumulate)
    assert found == pytest.approx((accumulate, 7, 21 / 41))


@pytest.mark.parametrize(
    ("label", "target", "interval", "utilization"),
    [("DiLoCo", 0.5, 7, 21 / 41), ("Streaming DiLoCo", 0.5, 24, 72 / 109), ("DiLoCo", 0.75, None, 0.75)],
)
def test_local_steps_amortize_the_synchronization(find, label, target, interval, utilization):
    found = find(label, lambda every: 4.13, target, ends=[*range(4, 400, 4), 413])
    assert found == pytest.approx((100, interval, utilization))


def test_the_interval_does_not_grow_with_the_rounds_that_a_plan_covers():
    small = {"workload.depth": 1, "workload.vocabulary": 512, "workload.context": 256, "mesh.replicas": 2}
    settings = {**small, "mesh.shards": 1, "network.bandwidth": "1Gbit/s", "network.topology": "star"}
    (base,) = build_plan_scenarios("gpt2-124m", {**settings, "schedule": {"name": "diloco", "every": 10}}, {}).values()
    plans = [plan(base), plan(vary_scenario(base, {"evaluation.swa": {"start": 1, "every": 7}}))]
    assert [one.steps for one in plans] == [10, 70]
    plain, averaged = (ranking._find_target_setting(BY_LABEL["DiLoCo"], one, 0.3, None).value for one in plans)
    assert plain > 1
    assert averaged == pytest.approx(plain, rel=0.1)
