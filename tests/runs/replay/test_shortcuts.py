"""The shortcuts of plans and replays give the bytes of the full simulation, and its times to 1e-9."""

import random
from collections import Counter
from pathlib import Path

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StreamOp
from simdist._src.clock.communication.event_log import EventLog, WorkerTurn
from simdist._src.clock.timing.event.clock import EventClock
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.engines.dry_run import MetaDescriptors
from simdist._src.extras.planner.core import SimulatorCache, plan
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.retiming import change_network, retime_step
from simdist._src.runs.replay.bandwidth_curve import BandwidthCurve
from simdist._src.runs.replay.core import open_recording, replay
from simdist._src.runs.scenario.timing_config import Conditions

UNEQUAL_BLOCKS = f"{Path(__file__).with_name('unequal_blocks.py')}:make_model"
DECODER = {
    f"workload.{key}": value
    for key, value in {
        "width": 16,
        "depth": 4,
        "heads": 2,
        "kv_heads": 2,
        "head_dim": 8,
        "hidden": 32,
        "vocabulary": 258,
        "context": 8,
        "batch": 1,
    }.items()
}
METHODS = [
    {},
    {"wire.grads": "int8", "clip_grad_norm": 1.0},
    {"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2}},
    {"compression.replicas": {"name": "powersgd", "rank": 2}},
    {"compression.replicas": {"name": "demo", "k": 2, "chunk": 8}},
    {"schedule": {"name": "diloco", "every": 5}},
    {"schedule": {"name": "sparseloco", "every": 3}},
    {"schedule": {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 1}},
    {"schedule": {"name": "gossip"}},
]
PIPELINES = [
    {},
    {"schedule": {"name": "pipeline", "order": "gpipe"}},
    {"wire.activations": "int8"},
    {"schedule": {"name": "diloco", "every": 2}},
]


def draw_network(rng, workers):
    rate = 10 ** rng.uniform(4.5, 8)
    sites = {"topology": "sites", "site_size": workers // 2, "server_size": 2, "site_bandwidth": 1e7}
    shape = rng.choice([{"topology": "star"}, {"topology": "ring"}, sites, {**sites, "bandwidths": [rate, rate / 3]}])
    collectives = rng.choice(["ring", "ring", "nccl", "nccl", "gloo"])
    return {**shape, "bandwidth": rate, "latency": rng.choice([0.0, 1e-4, 0.03]), "collectives": collectives}


def draw_scenario(seed, staged):
    rng = random.Random(seed)
    methods = PIPELINES if staged else METHODS
    method = methods[seed % len(methods)]
    is_unequal = not staged and seed // len(methods) % 2  # every other pass through the methods
    model, settings = (UNEQUAL_BLOCKS, {}) if is_unequal else ("llama3.2-1b", dict(DECODER))
    mesh = {
        "replicas": rng.choice([2, 2, 2 if staged else 4]),
        "shards": rng.choice([1, 2]),
        "stages": rng.choice([2, 3]) if staged else 1,
    }
    if settings and "optimizer" not in method and rng.random() < 0.3:
        mesh["tensor"] = 2
    workers = mesh["replicas"] * mesh["shards"] * mesh["stages"] * mesh.get("tensor", 1)
    compute = {"device": "custom", "peak_flops": 10 ** rng.uniform(5, 7), "mfu": 1.0}
    compute |= rng.choice([{}, {}, {"contention": 0.2}, {"speeds": {rng.randrange(workers): 0.6}}])
    settings |= {
        "mesh": mesh,
        "network": draw_network(rng, workers),
        "compute": compute,
        "overlap": {"policy": rng.choice(["none", "fsdp", "fsdp", "ddp" if mesh["shards"] == 1 else "fsdp"])},
        "accumulate": rng.choice([12, 15] if staged else [5, 6]),
        "activation_checkpointing": rng.choice(["none", "full"]),
    }
    if not staged and rng.random() < 0.4:
        settings["accumulate_sync"] = rng.choice(["every", "shards"])
    mesh["sharding"] = rng.choice(["full", "optimizer", "full" if staged else "gradients"])
    (scenario,) = build_plan_scenarios(model, settings | method, {}).values()
    return scenario


def list_requests(estimate):
    log = estimate.recording
    if not isinstance(log, EventLog):
        return log.ops()
    return [[log.waves[wave] for wave in waves] for waves in log.wave_indices], log.ended, log.reports


def flatten(value, path=()):
    if isinstance(value, dict):
        return {key: x for name, part in value.items() for key, x in flatten(part, (*path, name)).items()}
    return flatten(dict(enumerate(value)), path) if isinstance(value, list | tuple) else {path: value}


def check_same_ledger(quick, full, seconds):
    got, expected = quick.columns(), full.columns()
    for name in ("start_seconds", "end_seconds"):
        assert got.pop(name) == pytest.approx(expected.pop(name), abs=1e-9 * seconds)
    assert got == expected
    assert [entry.workers for entry in list_rows(quick)] == [entry.workers for entry in list_rows(full)]


def list_rows(ledger):
    _, entries, indices = ledger.index_rows()
    return [entries[index] for index in indices]


def check_same_plan(scenario):
    quick, full = plan(scenario), plan(scenario, SimulatorCache(shortcuts=False, repeats=False))
    seconds = full.times[-1].simulated_seconds
    assert list_requests(quick) == list_requests(full)
    assert quick.held == full.held
    assert quick.bottleneck_bytes_per_step == full.bottleneck_bytes_per_step
    check_same_ledger(quick.ledger, full.ledger, seconds)
    for got, expected in zip(quick.times, full.times, strict=True):
        assert (got.sent, got.collectives.keys()) == (expected.sent, expected.collectives.keys())
        assert flatten(vars(got)) == pytest.approx(flatten(vars(expected)), abs=1e-9 * seconds)
    assert flatten(quick.passes) == pytest.approx(flatten(full.passes), abs=1e-9 * seconds)
    every_snapshot = type(full.memory)(**{**vars(full.memory), "moments": dict(full.memory.moments)})
    assert quick.memory.to_dict() == every_snapshot.to_dict()


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("seed", range(16))
def test_plans_with_equal_and_unequal_blocks_and_sites_match_the_full_simulation(seed):
    check_same_plan(draw_scenario(seed, staged=False))


@pytest.mark.parametrize("policy", ["fsdp", "dataflow"])
def test_omitted_micro_batches_lose_the_same_time_to_the_kernels_of_collectives(policy):
    settings = DECODER | {
        "workload.depth": 2,
        "mesh": {"shards": 2},
        "network": {"topology": "star", "bandwidth": 1e6},
        "compute": {"device": "custom", "peak_flops": 1e6, "mfu": 1.0, "contention": 0.2},
        "overlap": {"policy": policy},
        "accumulate": 5,
    }
    (scenario,) = build_plan_scenarios("llama3.2-1b", settings, {}).values()
    check_same_plan(scenario)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("seed", range(8))
def test_pipelines_match_the_full_simulation(seed):
    check_same_plan(draw_scenario(seed, staged=True))


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("seed", range(16))
def test_sections_that_networks_share_match_the_full_simulation(seed):
    rng = random.Random(seed)
    # Reductions between the sites and gathers within them contend for the NICs.
    network = {"topology": "sites", "site_size": 2, "server_size": 1, "site_bandwidth": 1e6, "bandwidth": 1e5}
    network["collectives"] = rng.choice(["ring", "nccl"])
    scenario = build_scenario(**METHODS[seed % 8], mesh__replicas=2, accumulate=rng.choice([1, 5]), network=network)
    simulators = SimulatorCache()
    estimate = plan(scenario, simulators)
    for key in ("bandwidth", "site_bandwidth", "bandwidth"):
        other = change_network(scenario, **{key: 10 ** rng.uniform(4, 7)})
        full = replay(open_recording(estimate.recording), other).step_seconds
        assert retime_step(estimate, other, simulators.get_shared(scenario)) == pytest.approx(full, rel=1e-9)


def build_scenario(**changes):
    compute = {"device": "custom", "peak_flops": 1e6, "mfu": 1.0}
    network = {"topology": "star", "bandwidth": 1e7, "latency": 1e-4}
    settings = {**DECODER, "mesh.shards": 2, "compute": compute, "network": network}
    settings |= {key.replace("__", "."): value for key, value in changes.items()}
    (scenario,) = build_plan_scenarios("llama3.2-1b", settings, {}).values()
    return scenario


def test_sites_with_shares_of_the_batch_match_the_full_simulation():
    groups = [{"workers": 2, "device": "h100"}, {"workers": 2, "device": "a100", "batch_share": 0.5}]
    check_same_plan(build_scenario(mesh__replicas=2, accumulate=6, compute={"device": "h100", "groups": groups}))


@pytest.fixture
def count_work(monkeypatch):
    """Return a function that plans a scenario, and counts its executed collectives and simulated tasks or waves."""
    counts = Counter()

    def count(owner, name, size):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: counts.update({name: size(*args)}) or real(*args))

    count(MetaDescriptors, "execute", lambda *_: 1)
    count(StepSimulator, "_compute_timing", lambda _, prepared, *rest: len(prepared.costs.graph.tasks))
    count(EventClock, "submit_step", lambda _, worker, waves, step: len(waves))

    def run(**changes):
        counts.clear()
        plan(build_scenario(**changes))
        return dict(counts)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("sync", ["last", "every"])
def test_work_does_not_grow_with_micro_batches(count_work, sync):
    few, many = (count_work(accumulate=count, accumulate_sync=sync, wire__params="fp32") for count in (8, 200))
    assert few["_compute_timing"] == many["_compute_timing"]
    assert many["execute"] - few["execute"] <= 192  # each reduced loss is averaged


def test_work_of_a_pipeline_grows_with_neither_micro_batches_nor_replicas(count_work):
    small = count_work(mesh__stages=2, accumulate=30)
    assert count_work(mesh__stages=2, mesh__replicas=4, accumulate=300)["submit_step"] < 1.5 * small["submit_step"]


@pytest.mark.slow
def test_diloco_with_accumulation_has_the_flops_of_all_micro_batches():
    diloco = {"mesh__replicas": 2, "schedule": {"name": "diloco", "every": 100}}
    one, many = (plan(build_scenario(**diloco, accumulate=count)) for count in (1, 16))
    assert many.steps == 100
    assert many.flops["forward"] == 16 * one.flops["forward"]
    assert many.sent["outer_sync", "replicas"] == one.sent["outer_sync", "replicas"]


def build_script(replicas, shards, sizes, extra):
    """Return the log of a script whose collectives in the subgroups of HSDP overlap. Rank 0 may do extra work."""
    workers = replicas * shards
    log = EventLog(workers)
    for rank in range(workers):
        first = rank - rank % shards
        groups = range(first, first + shards), range(rank % shards, workers, shards)
        within, across = (f"workers[{','.join(map(str, group))}]" for group in groups)
        for step in (1, 2):
            waves = [(ComputeOp(1e3 + extra * (rank == 0), purpose="forward"), StreamOp())]
            for tag, size in enumerate(sizes):
                op = CollectiveOp(
                    *(("all_reduce", across) if tag % 2 else ("all_gather", within)), "x", "", "fp32", size
                )
                waves.append((op, StreamOp(lane="group", after=(1,), action="issue", tag=tag)))
                waves.append((ComputeOp(2e3, purpose="backward"), StreamOp(after=(1,))))
            waves += [(StreamOp(after=(1,), action="wait", tag=tag),) for tag in range(len(sizes))]
            for wave in waves:
                log.add(rank, WorkerTurn((), wave))
            log.add_reports(rank, [(step, {})])
        log.add(rank, WorkerTurn((), None))
    return log


def describe_script(network, workers):
    compute = {"device": "custom", "peak_flops": 1e6, "mfu": 1.0}
    mesh = {"replicas": workers, "shards": 1}
    return Conditions.model_validate(
        {"mesh": mesh, "network": network, "compute": compute, "overlap": {"policy": "streams"}}
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_concurrent_collectives_of_a_script_match_the_full_simulation(seed):
    rng = random.Random(seed)
    replicas, shards = rng.choice([(2, 2), (2, 4), (4, 2)])
    sizes = [rng.choice([4096, 4096, 10_001, 65_536]) for _ in range(4)]
    recording = open_recording(build_script(replicas, shards, sizes, rng.choice([0.0, 3e3])))
    conditions = describe_script(draw_network(rng, replicas * shards), replicas * shards)
    quick, full = replay(recording, conditions, shortcuts=True), replay(recording, conditions)
    assert flatten(quick.columns) == pytest.approx(flatten(full.columns), abs=1e-9 * full.seconds)
    check_same_ledger(quick.ledger, full.ledger, full.seconds)


def test_one_rank_of_a_symmetric_script_is_simulated(monkeypatch):
    ranks, submit = set(), EventClock.submit_step
    monkeypatch.setattr(EventClock, "submit_step", lambda *args: ranks.add(args[1]) or submit(*args))
    log = build_script(4, 4, [4096, 65_536], extra=0.0)
    replay(open_recording(log), describe_script({"topology": "star"}, 16), shortcuts=True)
    assert ranks == {0}


def test_bandwidth_curve_is_exact_at_and_between_its_kinks():
    calls = []

    def seconds(rate):
        return max(1.0, 0.7 + 1e9 / rate, 3e9 / rate) + 1e8 / rate

    rates = [10 ** (power / 8) for power in range(40, 120)]
    curve = BandwidthCurve(lambda rate: calls.append(rate) or seconds(rate)).tabulate(rates)
    assert curve == pytest.approx({rate: seconds(rate) for rate in rates}, rel=1e-9)
    assert len(calls) < len(rates) / 3
