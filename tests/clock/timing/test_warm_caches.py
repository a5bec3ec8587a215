"""A time does not depend on what the process has computed before."""

from contextlib import contextmanager

import pytest

import simdist
from simdist._src.clock.network import network, topology
from simdist._src.clock.network.builtin_topologies.sites import Sites
from simdist._src.clock.network.flow_simulator import WindowLimit
from simdist._src.extras.planner import dry_runs
from simdist._src.runs.replay.core import RoutingCache, open_recording
from simdist._src.runs.scenario.overrides import override
from tests.extras.planner.drawn_directions import write_trace
from tests.runs.replay.test_bottleneck import MB, all_reduce, build_conditions, build_log, compute

SITES = {"topology": "sites", "site_size": 2, "server_size": 1, "latency": "10ms", "workers_per_host": 2, "mtu": 1500}
#: Another value for every setting of ``SITES``. ``trace`` needs a file.
NETWORK_CHANGES = {
    "speed": 0.5,
    "duplex": "half",
    "mtu": 500,
    "header_bytes": 200,
    "frame_bytes": 200,
    "message_overhead": "1ms",
    "initial_window": 10,
    "window": 10**4,
    "wan_window": 10**4,
    "parallel_connections": 0.1,
    "host_bandwidth_per_worker": 1e7,
    "host_bandwidth_shared": 1e7,
    "host_latency": "5ms",
    "jitter": {"sigma": 0.5, "every": 1},
    "trace": None,
    "outages": [{"start": 0, "duration": 1}],
    "exact_chunks": False,
    "bandwidth": 1e7,
    "upload": 1e7,
    "latency": "30ms",
    "routing": "ecmp",
    "ecmp_seed": 1,
    "collectives": "direct",
    "mode": "paced",
    "workers_per_host": 1,
    "placement": "spread",
    "host_count": 6,
    "site_size": 1,
    "server_size": 2,
    "server_bandwidth": 1e7,
    "server_latency": "5ms",
    "site_bandwidth": 1e7,
    "site_latency": "5ms",
    "site_sizes": [1, 3],
    "bandwidths": [1e7, 1e9],
    "uploads": [1e7, 1e9],
    "latencies": ["1ms", "50ms"],
    "server_bandwidths": [1e7, 1e9],
}
STEP = (compute(0.01), all_reduce(MB + 1, "shards"), all_reduce(8 * MB + 1))


@contextmanager
def empty_caches():
    with pytest.MonkeyPatch.context() as patch:
        for module, name in [(network, "_recent_routings"), (topology, "_recent_networks"), (dry_runs, "_decoders")]:
            patch.setattr(module, name, type(getattr(module, name))(maxlen=16))
        yield


def time_last(all_conditions, is_lockstep=True):
    """Return the times under the last conditions, in a process that has only timed the others."""
    recording = open_recording([STEP] if is_lockstep else build_log([8 * [STEP]]))
    cache = RoutingCache()
    with empty_caches():
        return [cache.replay(recording, one, shortcuts=True).columns for one in all_conditions][-1]


def test_every_network_setting_has_a_change():
    assert {*NETWORK_CHANGES, "topology"} == {*Sites.model_fields}


@pytest.mark.parametrize("key", NETWORK_CHANGES)
@pytest.mark.parametrize(
    ("collectives", "is_lockstep"),
    [
        ("nccl", True),
        pytest.param("auto", True, marks=pytest.mark.slow),
        pytest.param("gloo", False, marks=pytest.mark.slow),
    ],
)
def test_a_network_setting_gives_the_same_time_warm_and_cold(key, collectives, is_lockstep, tmp_path):
    before = build_conditions({**SITES, "collectives": collectives}, 4, 2)
    trace = write_trace(tmp_path / "rates.csv", [(0.0, 0.1), (0.1, 0.5)])
    after = override(before, trace if key == "trace" else {f"network.{key}": NETWORK_CHANGES[key]})
    assert time_last([before, after], is_lockstep) == time_last([after], is_lockstep)
    assert time_last([after, before], is_lockstep) == time_last([before], is_lockstep)


def test_a_new_built_in_setting_needs_no_entry_in_a_key():
    class LossySites(Sites):
        __module__ = Sites.__module__
        packet_loss: float

        def window_over(self, latency):
            return WindowLimit.from_round_trip(1500 / self.packet_loss**0.5, 2 * latency)

    conditions = build_conditions(SITES, 4, 2)
    low, high = (
        conditions.model_copy(update={"network": LossySites(**SITES, packet_loss=loss)}) for loss in (1e-4, 1e-2)
    )
    assert time_last([low, high]) == time_last([high]) != time_last([low])


@pytest.mark.slow
def test_a_plan_is_the_same_after_plans_with_other_settings():
    small = {"workload.depth": 2, "workload.vocabulary": 512, "workload.context": 256, "mesh.shards": 2}
    changes = [
        {"mesh.tensor": 2},
        {"mesh.tensor": 2, "mesh.sequence_parallel": False},
        {"mesh.stages": 2, "mesh.shards": 1, "mesh.replicas": 1},
        {"mesh.sharding": "optimizer"},
        {"mesh.reshard_after_forward": False},
        {"workload.batch": 3},
        {"accumulate": 3},
        {"activation_checkpointing": "full"},
        {"precision.param_dtype": "float32"},
        {"optimizer": "muon"},
        {"wire.grads": "int8"},
        {"compute.device": "a100"},
        {"compute.software": None},
        {"compute.loss_chunks": 4},
        {"overlap.policy": "none"},
    ]

    def describe(change):
        return simdist.plan("gpt2-124m", {**small, **change}).to_dict()

    with empty_caches():
        warm = [describe(change) for change in [{}, *changes]][1:]
    for change, expected in zip(changes, warm, strict=True):
        with empty_caches():
            assert describe(change) == expected, change
