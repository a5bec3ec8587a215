"""The bottleneck of a recording, against closed forms and against retiming the whole run."""

import random

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, ReceiveOp, SendOp
from simdist._src.clock.communication.event_log import EventLog
from simdist._src.runs.replay import bottleneck_search
from simdist._src.runs.replay.bottleneck_search import BottleneckFinder
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.timing_builders import build_link_traffic
from tests.clock.network.catalogue import SAMPLES

MB = 10**6


def build_conditions(network, replicas=2, shards=1, **sections):
    """Return settings under which a worker computes 1 GFLOP per second."""
    compute = {"device": "custom", "peak_flops": 1e9, "mfu": 1.0, **sections.pop("compute", {})}
    return Conditions(mesh={"replicas": replicas, "shards": shards}, network=network, compute=compute, **sections)


def compute(seconds):
    return (ComputeOp(seconds * 1e9, purpose="forward"),)


def all_reduce(size, axis="replicas", tensor="w"):
    return (CollectiveOp("all_reduce", axis, "grad_reduce", tensor, "fp32", size),)


def build_log(steps):
    """Return the event log of the waves that each worker issues in each step, given as [step][worker]."""
    log = EventLog(len(steps[0]))
    for number, step in enumerate(steps, 1):
        for worker, waves in enumerate(step):
            log.wave_indices[worker].extend(map(log.intern_wave, waves))
            log.add_reports(worker, [(number, {})])
            log.ended.add(worker)
    return log


def find(steps, conditions, summary=None):
    return BottleneckFinder(open_recording(steps), summary).find(conditions)


@pytest.fixture
def replays(monkeypatch):
    """The last step of each replay of a search."""
    last_steps = []

    def count(*args, **options):
        last_steps.append(options["last_step"])
        return replay(*args, **options)

    monkeypatch.setattr(bottleneck_search, "replay", count)
    return last_steps


@pytest.mark.slow
@pytest.mark.cover(12)
@pytest.mark.parametrize("is_lockstep", [True, False])
@pytest.mark.parametrize(
    ("computing", "rate", "limit", "names_latency"),
    [
        (0.1, 1e8, "bandwidth", False),
        (0.1, 9e8, "bandwidth", True),
        (0.1, 11e8, "latency", True),
        (0.1, 1e12, "latency", True),
        (2.0, 11e8, "latency", True),
        (20.0, 1e9, "compute", True),
        (200.0, 1e9, "compute", False),
    ],
)
def test_many_small_collectives_have_the_shares_of_the_closed_form(is_lockstep, computing, rate, limit, names_latency):
    # A ring of four has six rounds, in which a quarter of the payload crosses two links.
    transfer = 50 * 6 * 8 * MB / 4 / rate
    latency = 50 * 6 * 2 * 1e-3
    seconds = computing + transfer + latency
    step = (compute(computing), *[all_reduce(MB)] * 50)
    steps = [step] * 2 if is_lockstep else build_log([[step] * 4] * 2)
    found = find(steps, build_conditions({"bandwidth": rate, "latency": "1ms"}, replicas=4))
    assert (found.limit, found.link, found.size) == (limit, "bandwidth", 50 * 6 * MB)
    expected = {"compute": computing / seconds, "bandwidth": transfer / seconds, "latency": latency / seconds}
    assert found.shares == pytest.approx({name: expected.get(name, 0) for name in found.shares}, abs=1e-4)
    assert f"{expected[limit]:.0%} of the step" in found.describe()
    assert (f"Compute takes {expected['compute']:.0%}" in found.describe()) == (computing == 2.0)
    if not names_latency:
        assert found.latency is None
        assert "atency" not in found.describe() + found.label
        return
    assert found.to_dict()["latency"] == {
        "setting": "network.latency",
        "transfers_per_step": 50,
        "max_transfers_per_step": 50,
        "latencies_per_step": 50 * 6,
    }
    for words in ("network.latency=1ms", f" {expected['latency']:.0%}", "50 coll"):
        assert (words in found.describe()) == (expected["latency"] >= 0.05)
    assert found.label == {"bandwidth": "bandwidth + latency"}.get(limit, limit)


@pytest.mark.parametrize(
    ("network", "link", "idle"),
    [
        ({"site_size": 1, "bandwidth": 1e9, "server_bandwidth": 1e3}, "bandwidth", "server_bandwidth"),
        ({"site_size": 1, "bandwidth": 1e9, "site_bandwidth": 1e9}, "bandwidth", "server_bandwidth"),
        ({"site_size": 1, "bandwidth": 1e10, "site_bandwidth": 1e9}, "site_bandwidth", "server_bandwidth"),
        ({"site_size": 4, "bandwidth": 1e3, "site_bandwidth": 1e3, "server_bandwidth": 1e9}, "server_bandwidth", "1k"),
        ({"site_size": 2, "bandwidths": [1e9, 1e9, 1e3], "upload": 1e9}, "upload", "site 3"),
        ({"site_size": 2, "bandwidth": 1e3, "bandwidths": [1e9, 2e9]}, "bandwidths", "1kbit"),
        ({"site_sizes": [1, 3], "bandwidth": 1e11, "server_bandwidths": [1e3, 1e9]}, "server_bandwidths", "site 1"),
    ],
)
def test_idle_links_are_not_blamed(network, link, idle):
    conditions = build_conditions({"topology": "sites", "latency": 0, **network}, replicas=4)
    found = find([(compute(0.01), all_reduce(100 * MB))], conditions)
    assert (found.limit, found.link) == ("bandwidth", link)
    assert found.shares["bandwidth"] > 0.85
    assert "1Gbit/s" in found.cause
    assert idle not in found.describe()


def test_a_run_without_transfers_names_no_link():
    found = find([(compute(1.0),)], build_conditions({"bandwidth": 1e3}))
    assert (found.limit, found.link, found.shares) == ("compute", None, {"compute": 1.0})


@pytest.mark.slow
@pytest.mark.parametrize(("cap", "limit"), [(0.1, "window"), (0.9, "window"), (1.1, "bandwidth"), (10, "bandwidth")])
def test_the_tighter_of_window_and_link_rate_gets_their_joint_share(cap, limit):
    # The round trip is 40 ms, so 5 MB in flight fill the link.
    conditions = build_conditions({"bandwidth": 1e9, "latency": "10ms", "window": round(cap * 5 * MB)})
    found = find([(compute(1.0), all_reduce(1000 * MB))], conditions)
    transfer = 8 / min(1, cap)
    assert found.limit == limit
    assert found.shares[limit] == pytest.approx(transfer / (1 + transfer), abs=0.01)
    assert (found.latency, found.has_buffers) == (None, False)


@pytest.mark.parametrize(("window", "limit"), [(None, "window"), ("1GB", "buffer")])
def test_nccl_buffers_are_named_if_a_larger_window_would_not_be_enough(window, limit):
    conditions = build_conditions({"bandwidth": 1e11, "latency": "15ms", "collectives": "nccl", "window": window})
    found = find([(compute(1.0), all_reduce(1000 * MB))], conditions)
    assert (found.limit, found.has_buffers) == (limit, limit == "window")
    assert "nccl(buffer=" in found.describe()


def test_a_larger_nccl_buffer_carries_proportionally_more_per_round_trip():
    # Two connections each hold one buffer per round trip of 60 ms, so 1000 MB take 60 ms x 1000 MB / (2 x buffer).
    for buffer in (4 * 2**20, 16 * 2**20):
        collectives = f"nccl(algorithm=ring, protocol=simple, buffer={buffer})"
        network = {"bandwidth": 1e12, "latency": "15ms", "collectives": collectives, "window": "1GB"}
        seconds = replay(open_recording([(all_reduce(1000 * MB),)]), build_conditions(network)).seconds
        assert seconds == pytest.approx(0.06 * 1000 * MB / (2 * buffer), rel=0.02)


@pytest.mark.slow
def test_two_equal_limits_do_not_pass_their_share_to_a_slower_link_with_little_traffic():
    # The window allows 1 Gbit/s within a site too.
    sites = {"island_size": 2, "island_bandwidth": 1e9, "island_latency": "5ms", "window": 2_500_000}
    conditions = build_conditions({"topology": "two-level", "bandwidth": 1e8, "latency": 0, **sites}, shards=2)
    found = find([(all_reduce(MB), all_reduce(1000 * MB, "shards"))], conditions)
    assert (found.limit, found.link) in (("window", "bandwidth"), ("bandwidth", "island_bandwidth"))
    assert found.shares[found.limit] > 0.95


@pytest.mark.slow
def test_nccl_s_fixed_cost_per_collective_counts_as_latency():
    conditions = build_conditions({"bandwidth": 1e12, "latency": 0, "collectives": "nccl"})
    found = find([(compute(1e-3), *[all_reduce(8)] * 100)], conditions)
    assert (found.limit, found.latency.setting, found.latency.transfers) == ("latency", None, 100)
    assert found.shares["latency"] == pytest.approx(1 - found.shares["compute"], abs=1e-3)


@pytest.mark.slow
def test_latency_is_not_credited_with_another_choice_of_protocol():
    # NCCL does not see the rate of long links, and sends twice the bytes of a small message over them.
    network = {"topology": "sites", "site_size": 1, "bandwidth": 1e6, "latency": "1ms", "collectives": "nccl"}
    conditions = build_conditions(network)
    steps = [(all_reduce(20_000),)]
    near = replay(open_recording(steps), override(conditions, {"network.latency": 0})).seconds
    assert near < 0.6 * replay(open_recording(steps), conditions).seconds
    found = BottleneckFinder(open_recording([(compute(10.0), *steps[0])])).find(conditions)
    assert found.shares["latency"] < 0.001


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "setting", "count"),
    [
        ({"latency": "50ms", "island_latency": "0.1ms"}, "latency", 2),
        ({"latency": "2ms", "island_latency": "1ms"}, "island_latency", 32),
        ({"latency": "1us", "island_latency": "1us", "message_overhead": "1ms"}, "message_overhead", 32),
    ],
)
def test_the_latency_that_costs_most_is_named_with_the_collectives_that_cross_it(network, setting, count):
    conditions = build_conditions({"topology": "two-level", "island_size": 2, **network}, replicas=2, shards=2)
    found = find([(*[all_reduce(8, "shards")] * 30, *[all_reduce(8)] * 2)], conditions)
    assert (found.limit, found.latency.setting, found.latency.transfers) == ("latency", setting, count)


@pytest.mark.slow
@pytest.mark.parametrize("is_lockstep", [True, False])
def test_fused_collectives_count_once(is_lockstep):
    step = (all_reduce(8, tensor="a") + all_reduce(8, tensor="b"), all_reduce(8))
    found = find([step] if is_lockstep else build_log([[step] * 2]), build_conditions({"latency": "1ms"}))
    assert (found.limit, found.latency.transfers) == ("latency", 2)


def test_messages_count_for_their_sender():
    def exchange(peer):
        return (SendOp(peer, 8, "gossip", "x", "fp32", "x", True), ReceiveOp(peer, "x"))

    found = find(build_log([[[exchange(1)] * 3, [exchange(0)] * 3]]), build_conditions({"latency": "1ms"}))
    assert found.limit == "latency"
    assert "3 messages per step" in found.describe()


@pytest.mark.parametrize(("rate", "latency", "limit"), [(1e9, "1us", "bandwidth"), (1e15, "1s", "latency")])
def test_the_links_of_a_file_have_a_bottleneck(rate, latency, limit, tmp_path):
    file = tmp_path / "network.yaml"
    file.write_text(f"hosts: [a, b]\nlinks: [{{from: a, to: b, bandwidth: {rate:.0f}, latency: {latency}}}]\n")
    found = find([(all_reduce(MB),)], build_conditions({"topology": "file", "path": str(file)}))
    assert (found.limit, found.link, found.link_text) == (limit, "speed", "topology file")
    assert found.shares[limit] > 0.99


@pytest.mark.slow
def test_an_outage_counts_for_its_links():
    conditions = build_conditions({"latency": 0, "outages": [{"link": "*", "start": 0.5, "duration": 9.5}]})
    found = find([(compute(1.0), all_reduce(8))], conditions)
    assert (found.limit, found.shares["bandwidth"]) == ("bandwidth", pytest.approx(0.9))
    assert "network.outages" in found.cause


def test_a_slow_worker_is_waited_for():
    found = find([(compute(1.0), all_reduce(MB))], build_conditions({}, compute={"speeds": {1: 0.25}}))
    assert (found.limit, found.shares["waiting"]) == ("waiting", pytest.approx(1.5 / 4, abs=0.01))


@pytest.mark.slow
@pytest.mark.parametrize("is_lockstep", [True, False])
def test_only_the_first_period_is_replayed_on_other_networks(is_lockstep, replays):
    local = (compute(0.01),)
    steps = [local] * 9 + [(*local, *[all_reduce(MB)] * 10)]
    recording = steps * 20 if is_lockstep else build_log([[step] * 2 for step in steps] * 20)
    found = find(recording, build_conditions({"bandwidth": 1e9, "latency": "1ms"}))
    assert replays == [None, 10, 10, 10]
    assert found.shares == pytest.approx({"compute": 100 / 220, "bandwidth": 80 / 220, "latency": 40 / 220}, abs=1e-4)
    assert found.latency[2:4] == (1, 10)
    assert "1 collective per step waits for it, up to 10" in found.describe()


@pytest.mark.slow
def test_a_warm_up_does_not_stand_for_the_later_steps():
    steps = [(all_reduce(10 * MB),)] * 5 + [(all_reduce(8),) * 10] * 200
    found = find(steps, build_conditions({"bandwidth": 1e9, "latency": "1ms"}))
    assert (found.limit, found.shares["latency"]) == ("latency", pytest.approx(8.02 / 8.42, abs=0.02))


@pytest.mark.slow
def test_steps_count_as_the_summary_says():
    steps = [(all_reduce(100 * MB),), (all_reduce(8),), (all_reduce(100 * MB),)]
    conditions = build_conditions({"latency": "1ms"})
    assert find(steps, conditions).limit == "bandwidth"
    steady = find(steps, conditions, {"steady_steps": {"first": 2, "last": 2}})
    assert (steady.limit, steady.size) == ("latency", 16)
    assert find(steps, conditions, {"communication": [], "steps": 3}) == steady
    repetition = {"after": 1, "period": 1, "repeats": 1598, "sampled": False}
    assert find(steps, conditions, {"repetition": repetition}).shares["latency"] == pytest.approx(0.8, abs=0.02)


@pytest.mark.slow
def test_networks_share_their_replays_but_not_their_results(replays):
    recording = open_recording([(compute(0.01), all_reduce(100 * MB))])
    base = build_conditions({"latency": "1us"})
    changes = [{"network.bandwidth": rate} for rate in (1e7, 1e8, 1e9)]
    changes += [{"compute.mfu": 0.01}, {"network.latency": "1s"}, {"network.upload": 1e6}]
    finder = BottleneckFinder(recording)
    found = [finder.find(override(base, change)) for change in changes]
    assert replays[:4] == [None, 1, None, None]
    assert found == [BottleneckFinder(recording).find(override(base, change)) for change in changes]


@pytest.mark.slow
@pytest.mark.cover(18)
@pytest.mark.parametrize("name", SAMPLES)
def test_a_named_limit_is_in_use_and_explains_the_step(name):
    rng = random.Random(name)
    topology, workers, _ = SAMPLES[name]
    conditions = build_conditions(topology, workers)
    for _ in range(2):
        step = (compute(10 ** rng.uniform(-5, -2)), *[all_reduce(10 ** rng.randint(2, 8))] * rng.randint(1, 3))
        recording = open_recording([step])
        found = BottleneckFinder(recording).find(conditions)
        replayed = replay(recording, conditions)
        traffic = build_link_traffic(conditions, replayed.network, found.link)
        assert traffic.count_per_step(replayed.ledger.count_transfers(), 1) > 0
        if found.limit != "compute":
            assert found.shares[found.limit] >= (1 - found.shares["compute"]) / 4
        if found.limit == "bandwidth":
            faster = replay(recording, override(conditions, {"network.speed": 1e6, "network.window": "1TB"}))
            assert 1 - faster.seconds / replayed.seconds >= found.shares["bandwidth"] - 1e-3


def describe_sites(*rates):
    return build_conditions({"topology": "sites", "site_size": 1, "latency": 0, "bandwidths": rates}, len(rates))


def test_a_site_has_only_the_share_that_lifting_it_saves():
    found = find([(all_reduce(3 * MB),)], describe_sites(11e6, 12e6, 10e6))
    assert found.to_dict()["own_share"] == pytest.approx(1 - 10 / 11, abs=1e-3)
    assert "site 3 (10Mbit/s in network.bandwidths), 9% of the step, and 100% together with" in found.describe()
    assert "together" not in find([(all_reduce(3 * MB),)], describe_sites(1e9, 1e9, 10e6)).describe()


def test_a_file_names_its_slow_link(tmp_path):
    rates = {"a": "1Gbit/s", "b": "10Mbit/s", "c": "1Gbit/s"}
    links = ", ".join(f"{{from: {host}, to: hub, bandwidth: {rate}, latency: 0}}" for host, rate in rates.items())
    (tmp_path / "network.yaml").write_text(f"hosts: [a, b, c]\nswitches: [hub]\nlinks: [{links}]\n")
    conditions = build_conditions({"topology": "file", "path": str(tmp_path / "network.yaml")}, 3)
    found = find([(all_reduce(3 * MB),)], conditions)
    assert found.link_text == "b->hub, hub->b (10Mbit/s in topology file)"
    assert (found.own_share, found.size) == (pytest.approx(0.99, abs=1e-3), 8 * MB)


def test_a_matrix_of_regions_names_its_slow_link():
    rates = [[None, 1e9, 1e9], [1e9, None, 1e7], [1e9, 1e9, None]]
    network = {"topology": "wan", "regions": {"us": 1, "eu": 1, "asia": 1}, "bandwidths": rates, "local_latency": 0}
    found = find([(all_reduce(3 * MB),)], build_conditions({**network, "latency": 1e-6}, 3))
    assert found.link_text == "eu->asia (10Mbit/s in network.bandwidths)"
    assert found.own_share == pytest.approx(0.99, abs=1e-3)


def test_a_search_with_stragglers_replays_the_steps_that_it_can_afford(replays, monkeypatch):
    conditions = build_conditions({"bandwidth": 8 * MB}, compute={"stragglers": {"name": "lognormal", "sigma": 1.0}})
    steps = 100 * [(compute(0.1), all_reduce(MB))]
    whole = find(steps, conditions)
    assert max(replays[1:]) > 10
    replays.clear()
    monkeypatch.setattr(bottleneck_search, "_REPLAY_BUDGET", replay(open_recording(steps), conditions).work / 10)
    assert find(steps, conditions).shares == pytest.approx(whole.shares, abs=0.02)
    assert max(replays[1:]) <= 10
