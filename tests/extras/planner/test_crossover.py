"""The crossover with one site, for steps whose time has a closed form."""

from types import SimpleNamespace

import pytest

from simdist._src.extras.planner import crossover
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.retiming import find_slow_link, scale_slow_links
from simdist._src.runs.sites import SiteLayout

RATE = 1e9


def build_scenario(settings=None, layout=None):
    (scenario,) = build_plan_scenarios("gpt2-124m", settings or {}, {}, layout).values()
    return scenario


@pytest.fixture
def find(monkeypatch):
    """Find the crossover of a method whose step takes ``seconds(bandwidth)``, if one site needs ``alone`` seconds."""
    scenario = build_scenario(layout=SiteLayout(2, 1, "1Gbit/s"))

    def find(seconds, alone, rates=(), fits=True):
        monkeypatch.setattr(crossover, "retime_step", lambda plan, other, shared: seconds(other.network.bandwidth))
        step = seconds(RATE)
        memory = SimpleNamespace(fits=lambda: fits)
        method = SimpleNamespace(
            candidate=SimpleNamespace(label="method"),
            plan=SimpleNamespace(
                scenario=scenario, memory=memory, step_seconds=step, utilisation=0.5 / step, _graphs={}
            ),
            step_seconds_by_rate={rate: seconds(rate) for rate in sorted(rates)},
            break_even_token_factor=alone and alone / step,
        )
        one_site = object()
        return crossover.find_crossover(
            SimpleNamespace(scenario=scenario, methods=(one_site, method), one_site=one_site)
        )

    return find


@pytest.mark.slow
@pytest.mark.parametrize("rates", [(), (1e7,), (1e7, 1e8, 1e9, 1e10)])
@pytest.mark.parametrize(("alone", "expected"), [(3.0, 2e9), (21.0, 2e8), (1.001, 4e12)])
def test_the_crossover_is_where_the_transfer_takes_the_spare_time(find, rates, alone, expected):
    found = find(lambda rate: 1 + 4e9 / rate, alone, rates)
    assert (found.method, found.bandwidth) == ("method", pytest.approx(expected))
    assert found.range == pytest.approx((expected / 1.3, expected * 1.28 / 0.7))


def test_a_curved_step_time_is_followed_to_one_percent(find):
    found = find(lambda rate: (9 + (4e9 / rate) ** 2) ** 0.5, 5.0, (1e7, 1e8))
    assert found.bandwidth == pytest.approx(1e9, rel=0.01)


@pytest.mark.parametrize(
    ("bits", "alone", "fits"),
    [(4e9, 0.9, True), (4e9, 1.0001, True), (0, 2.0, True), (0, 0.5, True), (4e9, None, True), (4e9, 3.0, False)],
)
def test_there_is_none_outside_the_search_or_without_memory(find, bits, alone, fits):
    assert find(lambda rate: 1 + bits / rate, alone, fits=fits) is None


def test_the_slow_link_of_a_matrix_is_its_worst():
    network = {
        "topology": "wan",
        "regions": {"a": 1, "b": 1, "c": 1},
        "bandwidths": [[None, 3e9, 2e9], [3e9, None, 5e9], [2e9, 5e9, None]],
        "latencies": [[None, 0.07, 0.02], [0.07, None, 0.06], [0.02, 0.06, None]],
    }
    assert find_slow_link(build_scenario({"network": network, "mesh.shards": 3})) == (2e9, 0.07)


def test_scaling_changes_the_rate_but_not_the_latency():
    scenario = build_scenario(layout=SiteLayout(3, 1, "1Gbit/s,30ms"))
    assert find_slow_link(scale_slow_links(scenario, 3)) == pytest.approx((3e9, 0.03))
