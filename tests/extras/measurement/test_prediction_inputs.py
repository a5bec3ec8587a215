"""The fitted link, the compute profile and the timed steps of ``simdist measure``, on known values."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from simdist._src.base.settings.units import parse_rate, parse_time
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.extras.calibration.nccl_reader import NcclTable
from simdist._src.extras.measurement import compute_clock, links
from simdist._src.extras.measurement.links import fit_network, simulate_sizes
from simdist._src.extras.measurement.methods import Window, find_window, match_job_schedule
from simdist._src.extras.measurement.result_file import write_result
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.runs.builders import build_job, load_task
from simdist._src.runs.scenario.network_file import read_network_file
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_compute, build_step_simulator
from simdist.errors import InputError
from tests.extras.measurement.jobs import scenario

ISLANDS = {"topology": "two-level", "island_size": 2, "island_bandwidth": 5e9, "island_latency": 4e-5}


@pytest.mark.parametrize(
    ("backend", "layouts", "network"),
    [
        ("gloo", [(4, 1)], {"topology": "star"}),
        ("gloo", [(1, 2), (2, 2)], ISLANDS),
        ("nccl", [(2, 1)], {"topology": "rail-optimised", "server_size": 1}),
    ],
)
def test_the_fit_recovers_a_network(backend, layouts, network):
    network = network | {"collectives": backend, "bandwidth": 7e7, "latency": 2e-3}
    settings = {f"network.{key}": value for key, value in network.items()}
    sizes = dict.fromkeys([2**12, 2**17, 2**22])
    tables = [NcclTable("all_reduce", *layout, "H100", sizes) for layout in layouts]
    tables = [replace(x, seconds=dict(zip(sizes, simulate_sizes(x, settings), strict=True))) for x in tables]
    fitted = fit_network(tables, backend).settings
    for key, value in settings.items():
        if isinstance(value, float):
            parse = parse_rate if key.endswith("bandwidth") else parse_time
            assert parse(fitted[key]) == pytest.approx(value, rel=0.02)


def test_the_clock_stops_during_a_collective(monkeypatch):
    def exchange(output, source):
        pass

    monkeypatch.setattr(compute_clock.time, "thread_time", iter([10, 11, 111, 113, 117, 125]).__next__)
    monkeypatch.setattr(dist, "all_to_all_single", exchange)
    clock = compute_clock.ComputeClock("cpu", is_alone=True)
    output = torch.zeros(5)
    with clock.time_step() as seconds:
        dist.all_to_all_single(output, source=torch.tensor([1.0, 2.0]))
        for phase in ("forward", "backward", "forward"):
            clock.end_phase(phase)
    assert seconds == {"forward": 3 + 8, "backward": 4}
    assert output.tolist() == [1, 2, 1, 2, 1]
    assert dist.all_to_all_single is exchange


@pytest.mark.slow
def test_whole_rounds_are_timed_after_the_warm_up():
    local = override(scenario(), {"mesh.replicas": 2, "schedule": {"name": "diloco", "every": 2}})
    window = find_window(local, build_job(local, load_task(local)), 3)
    assert window == Window(2, 2, 3)
    assert window.summarize([99, 99, 1, 50, 1, 5, 1, 3]) == 3


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"mesh.shards": 2, "overlap": "fsdp"}, {"overlap.policy": "none"}),
        ({"mesh.shards": 2, "engine.device": "cuda"}, {"overlap.policy": "fsdp"}),
        ({"mesh.replicas": 2, "overlap": "ddp"}, {"overlap.policy": "none", "mesh.gradient_sync": "once"}),
        ({"mesh.replicas": 2, "overlap": "dataflow"}, {}),
        ({"mesh.replicas": 2, "schedule": "diloco"}, {"overlap.policy": "none"}),
        ({"mesh.replicas": 2, "schedule": "diloco", "overlap": "none"}, {}),
    ],
)
def test_the_prediction_overlaps_what_the_job_does(changes, expected):
    assert match_job_schedule(override(scenario(), changes)) == expected


def test_a_run_gets_the_profile_of_its_own_work(tmp_path):
    encoded = override(scenario(), {"wire.grads": "int8"})
    methods = {
        label: {"scenario": one.to_dict(), "profile": {"forward": 1, "backward": 2, "optimizer": seconds}}
        for label, one, seconds in [("plain", scenario(), 3), ("encoded", encoded, 4)]
    }
    write_result(tmp_path / "file.yaml", {"machine": {}, "methods": methods})
    profiled = override(encoded, read_network_file(tmp_path / "file.yaml"))
    compute = build_compute(override(profiled, {"optimizer.lr": 7, "seed": 1, "label": "plain"}))
    assert compute.profile["optimizer", None] == 4
    assert compute.coding_seconds((ComputeOp(1e9, purpose="encode", numbers=1),)) == 0
    simulators = SimulatorCache()
    plans = [plan(one, simulators) for one in (profiled, override(profiled, {"wire.grads": None}))]
    assert [one.step_seconds for one in plans] == pytest.approx([7, 6])
    longer = (ComputeOp(2, purpose="forward"),)
    assert compute.check_same_passes((longer,), (ComputeOp(1, purpose="forward"),)) == longer
    with pytest.warns(UserWarning, match="mesh.shards=1"):
        assert build_compute(override(profiled, {"mesh.shards": 2, "wire.params": "bf16"})).profile == compute.profile
    assert build_compute(override(profiled, {"wire.grads": "bf16"})).profile["optimizer", None] == 3
    with pytest.warns(UserWarning, match="instead of sign"):
        similar = build_compute(override(profiled, {"wire.grads": "sign"}))
    assert (similar.profile["optimizer", None], similar.codecs) == (3, None)
    with pytest.warns(UserWarning, match="instead of muon"):
        unmeasured = build_compute(override(profiled, {"optimizer": {"name": "muon", "lr": 1}}))
    assert (unmeasured.profile, unmeasured.codecs) == ({("forward", None): 1, ("backward", None): 2}, None)
    with pytest.raises(InputError, match=r"workload\.depth=2 instead of 3"):
        build_compute(override(profiled, {"workload.depth": 3}))


@pytest.mark.parametrize(("ranks_per_host", "expected"), [(4, {1: "all"}), (1, {4: "all"}), (2, {1: "host", 2: "all"})])
def test_links_are_timed_within_a_host_and_between_hosts(ranks_per_host, expected, monkeypatch):
    job = SimpleNamespace(
        get_world_size=lambda: 4,
        get_backend=lambda: "gloo",
        group=SimpleNamespace(WORLD="all"),
        new_subgroups=lambda size: ("host", []),
    )
    monkeypatch.setattr(links, "dist", job)
    monkeypatch.setattr(links, "_time_sizes", lambda operation, group, device: ({1024: group}, {1024: group}))
    monkeypatch.setattr(links, "fit_warm_cost", lambda seconds, ranks: (seconds, ranks))
    tables, warm_cost = links.time_collectives("cpu", ranks_per_host)
    assert tables == [links.NcclTable("all_reduce", n, ranks_per_host, "cpu", {1024: x}) for n, x in expected.items()]
    assert warm_cost == ({1024: "all"}, 4)


def test_the_skew_is_the_mean_spread_of_the_median_period():
    starts = [[0, 10, 20, 30, 40, 50, 60], [9, 11, 23, 30, 40, 90, 60], [0, 10, 18, 31, 40, 50, 60]]
    assert Window(1, 2, 3).find_skew(starts) == (1 + 5) / 2


@pytest.mark.parametrize(("skew_seconds", "chunks"), [(None, 2), (2e-5, 2), (0.05, 3)])
def test_a_skew_above_the_latency_delays_a_chunk_of_an_all_to_all(skew_seconds, chunks):
    network = {"topology": "star", "collectives": "gloo", "bandwidth": "8Mbit/s", "latency": "2.5ms"}
    local = override(scenario(), {"mesh.replicas": 3, "schedule": "diloco", "network": network})
    simulator = build_step_simulator(override(local, match_job_schedule(local, skew_seconds)))
    exchange = CollectiveOp("all_to_all", "replicas", "optimizer", "", "fp32", 3 * 10**6)
    assert simulator.simulate(((exchange,),)).duration == pytest.approx(chunks, abs=0.05)
