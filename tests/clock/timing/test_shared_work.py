"""Shortcuts for identical workers, steps and links give bitwise the same times as the plain evaluation."""

from __future__ import annotations

from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from simdist._src.clock.communication.algorithms import collectives_named
from simdist._src.clock.communication.algorithms.nccl import Nccl
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.network import network, topology
from simdist._src.clock.network.builtin_topologies.star import Star
from simdist._src.clock.network.link_settings import LinkSettings
from simdist._src.clock.network.routing import RouteFinder
from simdist._src.clock.timing import step_time
from simdist._src.clock.timing.collectives.durations import CollectiveTimer
from simdist._src.clock.timing.collectives.pipelined_durations import StreamLoads
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.scheduler import ScalarScheduler, VectorizedScheduler
from simdist._src.clock.timing.graph import closed_form
from simdist._src.clock.timing.graph.closed_form import ClosedFormEvaluator
from simdist._src.clock.timing.graph.flow_replay import FlowReplay
from simdist._src.clock.timing.lockstep_clock import LockstepClock
from simdist._src.clock.timing.network_symmetry import NetworkSymmetry
from simdist._src.clock.timing.shared_results import SharedResults
from simdist._src.clock.timing.step_time import StepSimulator, StepTiming
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.timing_builders import build_step_simulator, describe_routing

UNITS = ("blocks.0", "blocks.1", "blocks.2")
STEP: StepOps = tuple(
    (op,)
    for purpose, units in (("forward", UNITS), ("backward", UNITS[::-1]))
    for unit in units
    for op in (
        CollectiveOp("all_gather", "shards", "param_gather", unit, "bf16", 400_000),
        ComputeOp(3e9, purpose=purpose, tensor=unit),
        CollectiveOp("reduce_scatter", "shards", "grad_reduce", unit, "fp32", 800_000),
        CollectiveOp("all_reduce", "replicas", "grad_reduce", unit, "fp32", 200_000),
    )[: 2 if purpose == "forward" else 4]
)
ISLANDS = Conditions.model_validate(
    {"mesh": {"replicas": 2, "shards": 4}, "network": {"topology": "two-level", "island_size": 4}}
)
SYMMETRIC: list[dict[str, Any]] = [
    {},
    {"network.collectives": "nccl"},
    {
        "network.topology": "rail-optimised",
        "network.server_size": 4,
        "overlap.policy": "fsdp",
        "compute.device": "a100",
    },
]
ASYMMETRIC: list[dict[str, Any]] = [{"compute.speeds": {3: 0.5}}, {"mesh.replicas": 4, "mesh.shards": 3}]


def describe(timing: StepTiming) -> tuple[object, ...]:
    totals = timing.duration, timing.compute_seconds, timing.hidden_comm_seconds
    return *totals, timing.finish, timing.waves, timing.begin.tolist(), timing.end.tolist()


def forget_networks():
    network._recent_routings.clear()
    topology._recent_networks.clear()


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[tuple[Any, ...]]:
    calls, method = [], getattr(owner, name)

    def record(self: object, *args: Any) -> Any:
        calls.append(args)
        return method(self, *args)

    monkeypatch.setattr(owner, name, record)
    return calls


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 20), st.sampled_from([0.0, 1e-20, 0.1, 0.3, 1.0, 2.5])), max_size=10))
def test_the_scalar_scheduler_equals_the_vectorized_one(tasks: list[tuple[int, float]]) -> None:
    scalar, vectorized = ScalarScheduler(), VectorizedScheduler(1)
    for tenths, seconds in tasks:
        begin, end = vectorized.add(np.array([tenths / 10]), np.array([seconds]))
        assert scalar.add(tenths / 10, seconds) == (begin[0], end[0])


@pytest.mark.parametrize("changes", SYMMETRIC + ASYMMETRIC)
def test_one_worker_represents_identical_workers(changes: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    conditions = override(ISLANDS, changes)
    evaluations = record_calls(monkeypatch, ClosedFormEvaluator, "_time_collective")
    timing = build_step_simulator(conditions).simulate(STEP)
    assert ({len(ready) for _, _, ready, _ in evaluations} == {1}) == ("compute.speeds" not in changes)
    monkeypatch.setattr(closed_form, "color_workers", lambda seconds, lag: np.arange(len(lag), dtype=np.uint64))
    monkeypatch.setattr(step_time, "is_uniform", lambda values: False)
    assert describe(timing) == describe(build_step_simulator(conditions).simulate(STEP))


def test_a_collective_that_all_workers_skip_needs_no_flow_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    """The groups of ``replicas`` share links, so a collective that only some of them skip would need one."""
    gather = CollectiveOp("all_gather", "replicas", "param_gather", "blocks.0", "bf16", 400_000)
    passes = [ComputeOp(3e9, purpose=purpose, tensor="blocks.0") for purpose in ("forward", "backward")]
    micro_batch = tuple((op,) for op in (gather, *passes))
    halved = override(ISLANDS, {"compute.groups": [{"workers": 8, "device": "h100", "batch_share": 0.5}]})
    replays = record_calls(monkeypatch, FlowReplay, "run")
    timing = build_step_simulator(halved).simulate(micro_batch * 2)
    assert not replays
    assert timing.duration == pytest.approx(build_step_simulator(ISLANDS).simulate(micro_batch).duration)


def test_repeated_steps_are_not_simulated_again(monkeypatch: pytest.MonkeyPatch) -> None:
    steps, simulations = [STEP] * 20 + [STEP[:4]] * 20, record_calls(monkeypatch, StepSimulator, "simulate")
    fast, plain = (LockstepClock(build_step_simulator(ISLANDS)) for _ in range(2))
    seconds = [fast.advance(step).simulated_seconds for step in steps]
    assert len(simulations) == 3
    assert seconds == [plain.advance((*step,)).simulated_seconds for step in steps]


@pytest.mark.parametrize("changes", [{"network.bandwidth": 7e9}, {"network.latency": 0.007}])
def test_only_collectives_on_changed_links_are_timed_again(changes, monkeypatch):
    forget_networks()
    changed = override(ISLANDS, changes)
    expected = describe(build_step_simulator(changed).simulate(STEP))
    build_step_simulator(ISLANDS, shared=SharedResults()).simulate(STEP)
    timed = record_calls(monkeypatch, CollectiveTimer, "_on_constant_links")
    assert describe(build_step_simulator(changed, shared=SharedResults()).simulate(STEP)) == expected
    assert [axis for axis, *_ in timed] == ["replicas"]


SITES = {
    "topology": "sites",
    "site_size": 4,
    "server_size": 2,
    "latency": "30ms",
    "window": 10_000,
    "collectives": "nccl",
}


@pytest.mark.parametrize(
    ("changes", "shares_routes"),
    [
        ({"network.bandwidth": 7e6}, True),
        ({"compute.scale": 2}, True),
        ({"network.latency": 0.01}, False),
        ({"network.window": 1000}, False),
        ({"network.parallel_connections": 4}, False),
        ({"network.message_overhead": 0.01}, False),
    ],
    ids=str,
)
def test_a_network_after_a_similar_one_gives_the_times_of_the_first(changes, shares_routes, monkeypatch):
    first = override(ISLANDS, {"network": SITES, "compute": {"device": "h100"}})
    second = override(first, changes)
    forget_networks()
    expected = describe(build_step_simulator(second).simulate(STEP))
    forget_networks()
    shared = SharedResults()
    assert describe(build_step_simulator(first, shared=shared).simulate(STEP)) != expected
    routed = record_calls(monkeypatch, StreamLoads, "__init__")
    searched = record_calls(monkeypatch, RouteFinder, "path")
    assert describe(build_step_simulator(second, shared=SharedResults(shared.graphs)).simulate(STEP)) == expected
    assert (not routed) == shares_routes
    assert bool(searched) == ("network.latency" in changes)


CONTENDING: StepOps = (
    tuple(
        CollectiveOp(op, axis, "optimizer", "w", "fp32", size)
        for op, axis, size in [
            ("all_gather", "replicas", 400_000),
            ("all_reduce", "replicas", 40_000),
            ("all_reduce", "workers", 80_000),
            ("all_reduce", "shards", 8_000_000),
        ]
    ),
)


def test_another_rate_between_sites_keeps_algorithms_and_symmetries(monkeypatch):
    first = override(ISLANDS, {"network": {**SITES, "collectives": "nccl(nvls=false)"}})
    forget_networks()
    build_step_simulator(first).simulate(CONTENDING)
    replays = record_calls(monkeypatch, FlowReplay, "run")
    choices = record_calls(monkeypatch, Nccl, "choose")
    searches = record_calls(monkeypatch, NetworkSymmetry, "__init__")
    reductions = record_calls(monkeypatch, NetworkSymmetry, "_select_messages")
    build_step_simulator(override(first, {"network.bandwidth": 7e6})).simulate(CONTENDING)
    assert replays
    assert choices == searches == reductions == []


def test_another_latency_between_sites_keeps_symmetries(monkeypatch):
    farther = override(ISLANDS, {"network.latency": 0.007})
    forget_networks()
    expected = describe(build_step_simulator(farther).simulate(CONTENDING))
    forget_networks()
    assert describe(build_step_simulator(ISLANDS).simulate(CONTENDING)) != expected
    searches = record_calls(monkeypatch, NetworkSymmetry, "__init__")
    reductions = record_calls(monkeypatch, NetworkSymmetry, "_select_messages")
    assert describe(build_step_simulator(farther).simulate(CONTENDING)) == expected
    assert searches == reductions == []


TREE = [("h0", "a"), ("h1", "a"), ("h2", "b"), ("h3", "b"), ("a", "b")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("detour", "duplex", "edges", "changes"),
    [
        ([], "full", [("h0", "a")], {"latency": 0.003}),
        ([], "full", [("h0", "a")], {"bandwidth": 1e6}),
        ([], "half", [("a", "b")], {"latency": 0.003}),
        ([], "half", [("b", "a")], {"latency": 0.003}),
        ([("a", "c"), ("c", "b")], "full", [("a", "c"), ("c", "a"), ("c", "b"), ("b", "c")], {"latency": 0.0}),
    ],
)
def test_a_network_with_one_changed_link_gets_its_own_times(detour, duplex, edges, changes):
    def simulate():
        built = network.Network(graph, ["h0", "h1", "h2", "h3"], links=LinkSettings(duplex=duplex))
        compute = ComputeModel(1e13, (1.0,) * 4)
        simulator = StepSimulator(built, (2, 2), collectives_named("ring"), compute, shared=SharedResults())
        return [describe(simulator.simulate(step)) for step in (CONTENDING, STEP)]

    graph = nx.DiGraph()
    for link in (*TREE, *detour):
        topology.add_link(graph, *link, bandwidth=1e8, latency=1e-4)
    forget_networks()
    before = simulate()
    for edge in edges:
        graph.edges[edge].update(changes)
    after = simulate()
    forget_networks()
    assert before != after == simulate()


@pytest.mark.slow
@pytest.mark.parametrize("collectives", ["nccl", "auto"])
def test_earlier_networks_change_neither_algorithms_nor_times(collectives):
    def simulate(changes, forgets):
        if forgets:
            forget_networks()
        simulator = build_step_simulator(override(base, changes), shared=SharedResults())
        return [(simulator.plans(step), describe(simulator.simulate(step))) for step in (CONTENDING, STEP)]

    base = override(ISLANDS, {"network": {**SITES, "collectives": collectives, "window": 1e9}})
    keys = ("bandwidth", "site_bandwidth", "server_bandwidth")
    series = [{f"network.{key}": rate} for key in keys for rate in (1e6, 1e13)]
    series += [{}, {"mesh.replicas": 4, "mesh.shards": 2}]
    expected = [simulate(changes, forgets=True) for changes in series]
    assert len({contending[0] for contending, _ in expected}) > 2
    assert [simulate(changes, forgets=False) for changes in series] == expected


def test_the_closed_form_stops_soon_after_the_first_contention(monkeypatch):
    wave = tuple(CollectiveOp(op, "replicas", "optimizer", "w", "fp32", 400_000) for op in ("all_gather", "all_reduce"))
    simulator = build_step_simulator(ISLANDS)
    graph = ISLANDS.overlap.graph((wave,) * 100)
    timer = CollectiveTimer(simulator.network, simulator.planner)
    timed = record_calls(monkeypatch, ClosedFormEvaluator, "_time_collective")
    assert ClosedFormEvaluator(graph, timer, np.zeros((200, 8)), np.zeros(8), 0.0).run() is None
    assert len(timed) < 50


@pytest.mark.parametrize("changes", SYMMETRIC + ASYMMETRIC)
def test_evaluating_sections_first_changes_no_time(changes):
    conditions = override(ISLANDS, {"overlap.policy": "fsdp", **changes})
    step = (*STEP, (ComputeOp(1e9, purpose="optimizer"),))
    expected = describe(build_step_simulator(conditions).simulate(step))
    assert describe(build_step_simulator(conditions, shortcuts=True).simulate(step)) == expected


def test_omitted_micro_batches_keep_the_time_that_collectives_take_from_compute():
    conditions = override(ISLANDS, {"overlap.policy": "fsdp", "compute.device": "a100", "compute.contention": 0.3})
    # This makes the first micro-batch differ from the repeated one.
    gather = CollectiveOp("all_gather", "shards", "param_gather", "root", "bf16", 4_000_000)
    step = ((gather,), *STEP * 6, (ComputeOp(1e9, purpose="optimizer"),))
    expected = build_step_simulator(conditions).simulate(step)
    found = build_step_simulator(conditions, shortcuts=True).simulate(step)
    assert found.short.omitted == 3
    assert describe(found)[:3] == pytest.approx(describe(expected)[:3], rel=1e-9)


class SerializingStar(Star):
    """A star whose latency depends on its bandwidth."""

    def graph(self, hosts: int) -> Any:
        return Star(bandwidth=self.bandwidth, latency=12_000 / self.bandwidth).graph(hosts)


def test_results_are_shared_only_if_nothing_but_rates_differ() -> None:
    assert describe_routing(override(ISLANDS, {"network.bandwidth": 7e9})) == describe_routing(ISLANDS)
    for changes in ({"network.latency": 1e-3}, {"network.window": 1000}, {"overlap.policy": "fsdp"}):
        assert describe_routing(override(ISLANDS, changes)) != describe_routing(ISLANDS)
    slow, fast = (ISLANDS.model_copy(update={"network": SerializingStar(bandwidth=rate)}) for rate in (1e6, 1e9))
    assert describe_routing(slow) != describe_routing(fast)
