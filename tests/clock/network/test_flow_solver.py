"""The incremental flow solver against a plain simulator, and its compiled form against the interpreted one."""

from __future__ import annotations

import math
import subprocess
import sys

import numpy as np
import pytest

from simdist._src.base.errors import RunError
from simdist._src.clock.network import FlowSimulator, Route, Sharing, drain, flow_solver
from simdist._src.clock.network.bandwidth_variation import Jitter, Outage, OutageVariation
from simdist._src.clock.network.builtin_topologies.fat_tree import FatTree
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.builtin_topologies.two_level import TwoLevel
from simdist._src.clock.network.flow_simulator import WindowLimit
from tests.clock.network.plain_flow_simulator import simulate_plainly

NEVER = 10**15
TOPOLOGIES = {
    "star": Star(bandwidth=1e9, latency=1e-4),
    "two-level": TwoLevel(bandwidth=1e8, latency=1e-3, island_size=4, island_bandwidth=1e9, island_latency=1e-5),
    "fat-tree": FatTree(bandwidth=1e9, latency=1e-4, oversubscription=2),
    "jitter": Star(bandwidth=1e9, latency=1e-4, jitter=Jitter(sigma=0.5, every=0.05)),
    "outage": Star(bandwidth=1e9, latency=1e-4, outages=(Outage(start=0.02, duration=0.1),)),
}


def draw_load(name, seed, count=120):
    """Return link capacities and the routes, sizes and sorted start times of flows, with many ties in odd seeds."""
    random = np.random.default_rng(seed)
    if name in TOPOLOGIES:
        network = TOPOLOGIES[name].network(16)
        sharing = network.sharing
        routes = [network.route(*random.choice(16, 2, replace=False).tolist()) for _ in range(count)]
    else:  # Routes that cross a link twice stand for symmetric workers.
        sharing = Sharing(10 ** random.uniform(7, 10, 30))
        paths = [tuple(random.integers(0, 30, random.integers(1, 5)).tolist()) for _ in range(count // 2)]
        routes = [
            Route(paths[index], 0.01, window=WindowLimit(1e-8, 0.0)) for index in random.choice(len(paths), count)
        ]
    sizes = random.integers(1, 4, count) * 10**6 if seed % 2 else (10 ** random.uniform(3, 7, count)).astype(int)
    starts = random.integers(0, 5, count) * 0.008 if seed % 2 else random.uniform(0, 0.2, count)
    return sharing, routes, sizes.tolist(), sorted(starts.tolist())


def simulate(sharing, routes, sizes, starts, watch=None):
    """Return the (flow, arrival time) pairs in order of arrival."""
    simulator, arrivals = FlowSimulator(sharing, watch=watch), []
    for flow, start in enumerate([*starts, math.inf]):
        while (now := simulator.next_time()) is not None and now < start:
            arrivals += [(arrived, now) for arrived in simulator.advance(now)]
        if start < math.inf:
            simulator.start(flow, routes[flow], sizes[flow], start)
    return arrivals


@pytest.fixture
def set_budget(monkeypatch):
    return lambda work: monkeypatch.setattr(flow_solver, "interpreter_budget", work)


@pytest.mark.slow
@pytest.mark.cover(13)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", [*TOPOLOGIES, "random"])
def test_times_equal_the_plain_simulator(name, seed):
    sharing, routes, sizes, starts = draw_load(name, seed)
    times = [time for _, time in sorted(simulate(sharing, routes, sizes, starts))]
    np.testing.assert_allclose(times, simulate_plainly(sharing, routes, sizes, starts), rtol=1e-12)
    together = simulate_plainly(sharing, routes, sizes, [0.0] * len(sizes))
    np.testing.assert_allclose(drain(sharing, routes, sizes), together, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("name", [*TOPOLOGIES, "random"])
def test_results_do_not_depend_on_when_the_kernel_is_compiled(name, seed, set_budget):
    sharing, routes, sizes, starts = draw_load(name, seed)
    results = []
    for budget in (NEVER, 1000, 0):
        usage = []
        set_budget(budget)
        arrivals = simulate(sharing, routes, sizes, starts, lambda *row, usage=usage: usage.append(np.hstack(row)))
        assert (flow_solver.interpreter_budget > 0) == (budget == NEVER)
        set_budget(budget)
        results.append((arrivals, np.array(usage).tobytes(), drain(sharing, routes, sizes).tobytes()))
    assert results[0] == results[1] == results[2]


@pytest.mark.slow
def test_work_per_flow_does_not_grow_with_the_network(set_budget):
    """Neighbors on a ring exchange messages of random sizes, so all links are connected through flows."""
    work = {}
    for workers in (50, 500):
        network = Star(bandwidth=1e9).network(workers)
        routes = [network.route(one, (one + hop) % workers) for one in range(workers) for hop in (1, -1)]
        set_budget(NEVER)
        drain(network.sharing, routes, np.random.default_rng(0).integers(10**6, 10**7, len(routes)).tolist())
        work[workers] = (NEVER - flow_solver.interpreter_budget) / len(routes)
    assert work[500] < 1.5 * work[50]


@pytest.mark.parametrize("budget", [NEVER, 0])
def test_a_stalled_flow_is_reported_although_others_finish(budget, set_budget):
    set_budget(budget)
    sharing = Sharing(np.array([0.0, 8.0]), names=("radio", "cable"))
    with pytest.raises(RunError, match="radio"):
        drain(sharing, [Route((0,), 0.0), Route((1,), 0.0), Route((1,), 0.0)], [1, 1, 2])


def test_a_flow_that_ends_as_an_outage_begins_is_not_delayed_by_one_that_starts_then():
    sharing = Sharing(np.array([8.0]), OutageVariation([Outage(start=1, duration=5)], ["cable"]))
    assert simulate(sharing, [Route((0,), 0.0)] * 2, [1, 1], [0.0, 1.0]) == [(0, 1.0), (1, 7.0)]


@pytest.mark.parametrize("link", [-1, 2])
def test_unknown_links_are_rejected(link):
    with pytest.raises(IndexError, match=str(link)):
        FlowSimulator(Sharing(np.ones(2))).start(0, Route((0, link), 0.0), 1, 0.0)


@pytest.mark.slow
def test_small_simulations_do_not_import_numba():
    script = (
        "import sys; from simdist.network import Star; from simdist._src.clock.network import drain; "
        "network = Star(bandwidth=1e9).network(8); "
        "drain(network.sharing, [network.route(0, other) for other in range(1, 8)], range(1, 8)); "
        "sys.exit('numba' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0
