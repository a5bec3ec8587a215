"""The count of transfers that wait for the latency, against the latencies by which a step grows."""

import random

import pytest

from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

LATENCY = 10.0
METHODS = [
    {},
    {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}},
    {"optimizer": {"name": "muon", "lr": 0.02, "form": "gather"}},
    {"compression": {"replicas": {"name": "powersgd"}}},
    {"clip_grad_norm": 1.0, "accumulate": 6, "accumulate_sync": "every"},
    {"schedule": {"name": "diloco", "every": 3}},
    {"schedule": {"name": "streaming_diloco", "every": 4, "fragments": 2}},
    {"schedule": {"name": "gossip"}},
    {"mesh.replicas": 1, "mesh.stages": 2, "accumulate": 4, "schedule": {"name": "pipeline", "order": "gpipe"}},
    {"mesh.replicas": 1, "mesh.stages": 2, "accumulate": 4},
]


def measure(method, policy, shards, replicas=2, one_hop=True, is_lockstep=True):
    """Return the reported latency of a plan across sites, and the latencies by which its step grows."""
    settings = {
        "workload": {"name": "byte_gpt", "width": 16, "depth": 3, "heads": 2, "context": 4, "batch": 1},
        "mesh": {"replicas": replicas, "shards": shards, "one_hop": one_hop},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "network": {"topology": "sites", "site_size": shards, "bandwidth": "1Tbit/s", "latency": LATENCY},
        "overlap": {"policy": policy},
        "engine": {} if is_lockstep else {"lockstep": False},
    }
    network = {"network.window": "1GiB", "network.collectives": "ring"}
    estimate = plan(vary_scenario(Scenario.from_dict(settings), {**network, **method}))
    longer = retime_step(estimate, override(estimate.scenario, {"network.latency": 2 * LATENCY}))
    return estimate.bottleneck.latency, (longer - estimate.step_seconds) / LATENCY


@pytest.mark.slow(quick=4)
@pytest.mark.cover(7)
@pytest.mark.parametrize("policy", ["none", "fsdp", "dataflow"])
@pytest.mark.parametrize("index", range(len(METHODS)))
def test_a_step_grows_by_one_latency_for_each_counted_wait(index, policy):
    draw = random.Random(f"{index} {policy}")
    latency, growth = measure(METHODS[index], policy, draw.choice([1, 2]), is_lockstep=draw.random() < 0.6)
    assert latency.transfers == pytest.approx(growth, abs=0.02)
    assert latency.latencies == pytest.approx(growth, abs=0.02)
    assert latency.describe_transfers() == latency._replace(latencies=None).describe_transfers()


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 4])
def test_the_rounds_of_a_ring_are_stated(replicas):
    latency, growth = measure({"overlap.communicators": None}, "dataflow", 1, replicas, one_hop=False)
    rounds = 2 * (replicas - 1)
    assert (latency.transfers, latency.peak) == (1, 1)
    assert [latency.latencies, growth] == pytest.approx([rounds, rounds], abs=0.02)
    assert "rounds" in latency.describe_transfers()
    assert "hidden" in latency._replace(latencies=0.5).describe_transfers()
    assert "1 collective waits for it every 5 steps" in latency._replace(transfers=0.2).describe_transfers()
