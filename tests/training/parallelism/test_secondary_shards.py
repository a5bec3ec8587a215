"""``mesh.reshard_after_forward=N`` in runs and plans. The comparisons with real FSDP2 are beside its other tests."""

import pytest

import simdist
from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.extras.planner.remedies import find_remedy
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.one_site import build_one_site_overrides
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import MeshSettings, resize_shards
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.training.parallelism.test_real_fsdp import CUTS, Cut, scenario

KEY = "mesh.reshard_after_forward"
#: Bytes per second between and within sites.
SLOW = 1e4
FAST = 1e6
#: The fp32 bytes of the model's four units, padded for four shards.
MODEL_BYTES = 688 + 3 * 832
SITES = {"topology": "two-level", "island_size": 2, "bandwidth": 8 * SLOW, "island_bandwidth": 8 * FAST}
SITES |= {"latency": 0, "island_latency": 0, "collectives": "ring"}
HSDP = {"mesh.replicas": 2, "wire.params": "int8", "accumulate": 2, "overlap.policy": "fsdp"}


def configure(changes, cut=CUTS["blocks"]) -> Scenario:
    return override(scenario(cut, (1, 4), reshard=2), {"network": SITES, **changes})


@pytest.fixture
def train(tmp_path_factory):
    return lambda *args: simdist.run(configure(*args), out=tmp_path_factory.mktemp("run") / "out", progress=False)


def list_gathers(changes):
    chosen = configure(changes)
    with build_engine(chosen, build_job(chosen, build_task(chosen))) as engine:
        (outcome,) = engine.steps(1, 1)
    return [op for wave in outcome.ops for op in wave if isinstance(op, CollectiveOp) and op.purpose == "param_gather"]


def assert_same_result(run, other):
    for key in ("params_sha256", "sent_bytes_total"):
        assert run.summary[key] == other.summary[key]
    assert run.summary["simulated_seconds"] == pytest.approx(other.summary["simulated_seconds"], rel=1e-9)


def test_groups_are_consecutive_and_other_axes_are_unchanged():
    mesh = MeshSettings(replicas=2, shards=6, reshard_after_forward=3).shape
    assert mesh.list_groups("secondary_shards") == ((0, 1, 2), (3, 4, 5), (6, 7, 8), (9, 10, 11))
    assert MeshShape(*mesh.sizes) == mesh
    for axis in ("replicas", "shards", "workers", "stage_workers", "workers[1]"):
        assert mesh.list_groups(axis) == MeshShape(2, 6).list_groups(axis)
        assert mesh.place(axis, 10) == MeshShape(2, 6).place(axis, 10)


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [True, False])
def test_bytes_and_time_equal_the_closed_form(train, lockstep):
    run = train({"engine.lockstep": lockstep, "overlap.policy": "none"})
    assert run.record.bytes_by("purpose", "axis") == {
        ("param_gather", "shards"): MODEL_BYTES * 3 / 4,
        ("param_gather", "secondary_shards"): MODEL_BYTES / 2,
        ("grad_reduce", "shards"): MODEL_BYTES * 3 / 4,
    }
    # Two collectives remain between the sites, and two workers of each ring send to the other site.
    assert run.record.bottleneck_bytes_per_step == 2 * 2 * MODEL_BYTES * 3 / 4
    rows = run.ledger[run.ledger["axis"] == "secondary_shards"]
    assert list(rows["end_seconds"] - rows["start_seconds"]) == pytest.approx(list(rows["payload_bytes"] / 2 / FAST))


@pytest.mark.slow
def test_a_group_that_spans_sites_uses_their_links(train):
    run = train({"mesh.shards": 8, KEY: 4})
    padded = run.record.bytes_by("axis")["secondary_shards",] * 4 / 3
    assert run.record.bottleneck_bytes_per_step == 4 * padded * (2 * 7 / 8 + 3 / 4)


def test_encoded_parameters_are_passed_on_as_they_arrived():
    gathers = list_gathers({"wire.params": "int8"})
    first = {op.tensor: op for op in gathers[:4]}
    assert [op.axis for op in gathers] == ["shards"] * 4 + ["secondary_shards"] * 4
    for op in gathers[4:]:
        assert (op.payload_bytes, op.decode) == (first[op.tensor].payload_bytes, first[op.tensor].decode)
        assert op.encode is None


def test_a_second_backward_pass_gathers_from_all_shards():
    gathers = list_gathers({"privacy": {"clip": 0.1}})
    assert [op.axis for op in gathers] == ["shards"] * 4 + ["secondary_shards"] * 4 + ["shards"] * 4


@pytest.mark.slow
@pytest.mark.parametrize("model", ["Twice", "Net"])
def test_engines_agree_and_training_is_unchanged(train, model):
    run = train(HSDP, Cut(model))
    assert run.summary["params_sha256"] == train(HSDP | {KEY: None}, Cut(model)).summary["params_sha256"]
    assert run.summary["ledger_sha256"] == train(HSDP | {"engine.name": "stacked"}, Cut(model)).summary["ledger_sha256"]
    assert_same_result(run, train(HSDP | {"engine.lockstep": False}, Cut(model)))


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [True, False])
def test_resuming_retiming_and_planning_agree_with_a_run(train, lockstep):
    settings = HSDP | {"engine.lockstep": lockstep, "steps": 4, "checkpoint.every": 2}
    run = train(settings)
    assert_same_result(run, simdist.resume(train(settings | {"steps": 2}), steps=4, progress=False))
    other = {"network.island_size": 4, "overlap.policy": "dataflow"}
    assert_same_result(train(settings | other), run.retime(other)[0])
    assert simdist.plan(configure(settings)).bottleneck_bytes_per_step == run.record.bottleneck_bytes_per_step


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(2, 4), (2, None), (None, 2)])
def test_resuming_with_another_size_keeps_the_earlier_steps(train, before, after):
    settings = {"mesh.shards": 8, "checkpoint.every": 2}
    first = train(settings | {KEY: before})
    expected = first.summary["sent_bytes_total"] + train(settings | {KEY: after}).summary["sent_bytes_total"]
    resumed = simdist.resume(first, steps=4, settings={KEY: after}, progress=False)
    assert resumed.summary["sent_bytes_total"] == expected
    assert_same_result(resumed, resumed.retime({"network.bandwidth": 8 * SLOW})[0])


@pytest.mark.parametrize("value", [0, 1, 1.0, "1", False, True])
def test_one_means_false_as_in_fsdp2(value):
    assert MeshSettings(shards=4, reshard_after_forward=value).reshard_after_forward is (value is True)


@pytest.mark.parametrize("shards", [1, 4])
def test_a_group_of_all_shards_keeps_no_copy(shards):
    assert MeshSettings(shards=shards, reshard_after_forward=4).shape == MeshShape(1, shards)


@pytest.mark.parametrize("size", [3, 8, -2, 2.5])
def test_a_size_that_does_not_divide_the_shards_is_rejected(size):
    with pytest.raises(InputError, match=f"reshard_after_forward.* {size}"):
        configure({KEY: size})


def test_a_smaller_mesh_gets_a_size_that_divides_it():
    chosen = configure({"mesh.shards": 8, KEY: 4})
    assert build_one_site_overrides(chosen) == {"mesh.shards": 2, KEY: 2}
    assert resize_shards(chosen.mesh, 3)[KEY] is True
    assert KEY not in resize_shards(chosen.mesh, 4)


@pytest.mark.slow
def test_a_plan_suggests_it_if_hsdp_does_not_fit():
    settings = {"mesh.shards": 32, "network.bandwidth": "10Gbit/s", "compute.memory": "66GB"}
    settings["compute.software"] = "fused"
    assert find_remedy(simdist.plan("llama3-8b", settings)).settings == {KEY: 8}


@pytest.mark.slow
@pytest.mark.usefixtures("cluster")
def test_ray_actors_may_divide_a_group(train):
    settings = {"mesh.shards": 6, "wire.params": "int8"}
    assert_same_result(train(settings), train(settings | {"engine.name": "ray", "engine.actors": 2}))
