"""Plans with ``mesh.tensor`` against closed forms, retiming and the plans without it."""

from __future__ import annotations

from typing import Any

import pytest

import simdist
from simdist._src.extras.planner.core import RunEstimate, plan
from simdist._src.frontend.commands.plan_command import write_plan
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import override
from simdist.errors import InputError
from simdist.program import MeshShape

WIDTH, DEPTH, HIDDEN, VOCABULARY, CONTEXT, BATCH = 32, 2, 64, 256, 16, 3
TOKENS = BATCH * CONTEXT
#: Bytes of the residual stream in bfloat16.
STREAM = 2 * TOKENS * WIDTH
BASE = Scenario.from_dict(
    {
        "steps": 1,
        "workload": {
            "name": "decoder",
            "width": WIDTH,
            "depth": DEPTH,
            "heads": 8,
            "kv_heads": 4,
            "hidden": HIDDEN,
            "vocabulary": VOCABULARY,
            "context": CONTEXT,
            "batch": BATCH,
        },
        "optimizer": {"name": "adamw", "lr": 1e-3},
        "wire": {"params": "bf16"},
        "network": {"bandwidth": "8Mbit/s", "latency": 0, "collectives": "ring"},
        "compute": {"device": "custom", "peak_flops": 1e9, "mfu": 1.0, "codec": "free"},
        "overlap": "none",
    }
)
GPT2 = {"norm": "layer", "positions": "learned", "mlp": "gelu", "biases": True, "tied": True, "vocabulary": 257}


def make_plan(tensor: int, **changes: Any) -> RunEstimate:
    return plan(override(BASE, {"mesh.tensor": tensor, **{k.replace("__", "."): v for k, v in changes.items()}}))


def test_tensor_groups_are_adjacent_workers():
    mesh = MeshShape(replicas=2, shards=2, stages=2, tensor=2)
    groups = {axis: list(mesh.group(axis, 5)) for axis in ("tensor", "shards", "stages", "replicas", "stage_workers")}
    assert groups == {
        "tensor": [4, 5],
        "shards": [5, 7],
        "stages": [1, 5],
        "replicas": [5, 13],
        "stage_workers": [5, 7, 13, 15],
    }


def test_saved_scenarios_keep_the_settings():
    split = override(BASE, {"mesh.tensor": 2, "mesh.sequence_parallel": False})
    assert Scenario.from_dict(split.to_dict()) == split


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sequence_parallel", "checkpointing", "recomputed"),
    [(True, "none", 0), (True, "full", 3), (False, "selective", 2)],
)
def test_bytes_equal_the_closed_form(sequence_parallel, checkpointing, recomputed):
    planned = make_plan(
        4, mesh__sequence_parallel=sequence_parallel, activation_checkpointing=checkpointing, accumulate=2
    )
    share = 3 / 4
    expected = {
        ("tensor_forward", "tensor"): 2 * share * ((4 * DEPTH + 2) * STREAM + 3 * 2 * 4 * TOKENS),
        ("tensor_backward", "tensor"): 2 * share * ((4 + recomputed) * DEPTH + 2) * STREAM,
    }
    if sequence_parallel:
        expected["grad_reduce", "tensor"] = 2 * share * (2 * DEPTH + 1) * WIDTH * 4
    assert planned.sent == expected
    assert planned.split["exposed_comm_seconds"] == pytest.approx(sum(expected.values()) / 1e6)


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(
    ("replicas", "shards", "tensor", "fraction", "recorded"),
    [(1, 2, 4, 0.5, 272384), (1, 4, 2, 0.25, 94080), (2, 2, 2, 0.25, 123904)],
)
def test_dion_sends_what_its_authors_code_sends(replicas, shards, tensor, fraction, recorded):
    """``recorded`` is the bytes per rank of a step of microsoft/dion 0a059a4 on these matrices, under ``launch``."""
    dion = {"name": "dion", "lr": 0.01, "rank_fraction": fraction, "left_factor": "rcqr"}
    sent = make_plan(tensor, mesh__replicas=replicas, mesh__shards=shards, workload__depth=4, optimizer=dion).sent
    # That code averages one factor on both shards, and the other on both slices.
    between = 2 * sent.get(("optimizer", "replicas"), 0)
    assert sent["optimizer", "shards"] + sent["optimizer", "tensor"] + between == recorded


def test_muon_orthogonalizes_each_whole_matrix_once_in_a_replica():
    settings = {"optimizer": {"name": "muon", "lr": 0.01}, "workload__depth": 4, "mesh__replicas": 2}
    split = make_plan(2, mesh__shards=2, **settings)
    shard = 4 * 4 * 3 * WIDTH * (WIDTH + HIDDEN) / 4
    sent = {axis: size for (purpose, axis), size in split.sent.items() if purpose == "optimizer"}
    assert sent == {"tensor": shard, "shards": shard}
    assert split.flops["optimizer"] == pytest.approx(
        make_plan(1, mesh__shards=4, **settings).flops["optimizer"], rel=1e-3
    )


@pytest.mark.slow
def test_query_and_key_norms_sum_their_gradients_without_sequence_parallelism():
    planned = make_plan(2, workload__qk_norm=True, workload__head_dim=6, mesh__sequence_parallel=False)
    assert planned.sent["grad_reduce", "tensor"] == DEPTH * 2 * 6 * 4


def test_workers_divide_the_flops_and_the_memory():
    whole, split, plain = make_plan(1), make_plan(4), make_plan(4, mesh__sequence_parallel=False)
    assert (split.parameters, split.samples) == (whole.parameters, whole.samples)
    norms = (2 * DEPTH + 1) * WIDTH
    for planned in (split, plain):
        assert all(planned.flops[name] == whole.flops[name] / 4 for name in ("forward", "backward"))
        assert planned.memory.held["parameters"] == 4 * ((whole.parameters - norms) / 4 + norms)
    assert "tensor_forward" not in split.flops
    assert plain.flops["tensor_forward"] == DEPTH * 10 * TOKENS * WIDTH * 3 / 4
    assert plain.split["compute_seconds"] > split.split["compute_seconds"]
    saved = [max(moment.activations for moment in one.memory.moments["full"]) for one in (plain, split)]
    # Under full checkpointing, only the residual stream at each block boundary is kept.
    assert saved[0] - saved[1] == (DEPTH + 1) * STREAM * 3 / 4


@pytest.mark.slow
@pytest.mark.parametrize(("policy", "shards"), [("fsdp", 2), ("ddp", 1)])
def test_overlap_hides_data_parallel_but_not_tensor_parallel_traffic(policy, shards):
    network = {"topology": "two-level", "island_size": 2, "island_bandwidth": "8Mbit/s", "island_latency": 0}
    network |= {"bandwidth": "80Mbit/s", "latency": 0, "collectives": "ring"}
    overlap = {"policy": policy, **({"bucket": 1000, "first_bucket": 1000} if policy == "ddp" else {})}
    settings = {"mesh__replicas": 2, "mesh__shards": shards, "network": network, "compute__peak_flops": 1e7}
    serial, overlapped = make_plan(2, **settings), make_plan(2, **settings, overlap=overlap, compute__contention=0)
    blocking = sum(size for (purpose, _), size in serial.sent.items() if purpose.startswith("tensor_")) / 1e6
    assert blocking <= overlapped.split["exposed_comm_seconds"] < serial.split["exposed_comm_seconds"]
    assert overlapped.sent == serial.sent
    crossing = serial.scenario.workers * sum(size for (_, axis), size in serial.sent.items() if axis != "tensor")
    assert serial.bottleneck_bytes_per_step == crossing


@pytest.mark.slow
@pytest.mark.parametrize("sequence_parallel", [True, False])
def test_stages_share_the_collectives_and_send_their_part_of_the_stream(sequence_parallel):
    settings = {f"workload__{key}": value for key, value in GPT2.items()}
    settings |= {"mesh__shards": 2, "mesh__sequence_parallel": sequence_parallel, "accumulate": 2}
    flat, staged = make_plan(2, **settings), make_plan(2, **settings, mesh__stages=2)
    for key in (key for key in flat.sent if key[1] == "tensor"):
        assert 2 * staged.sent[key] == flat.sent[key]
    assert 2 * staged.sent["activations", ""] == 2 * STREAM / (2 if sequence_parallel else 1)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"mesh__shards": 2, "overlap__policy": "fsdp", "clip_grad_norm": 1.0},
        {
            "mesh__stages": 2,
            "accumulate": 2,
            "mesh__replicas": 2,
            "schedule": {"name": "diloco", "every": 2},
            "steps": 2,
        },
    ],
)
def test_a_plans_folder_retimes_like_a_new_plan(changes, tmp_path):
    write_plan(make_plan(2, **changes), tmp_path / "plan")
    (retimed,) = simdist.retime(tmp_path / "plan", bandwidth="2Mbit/s")
    fresh = make_plan(2, **changes, network__bandwidth="2Mbit/s")
    assert retimed.steps.simulated_seconds.iloc[-1] == pytest.approx(fresh.times[-1].simulated_seconds, rel=1e-12)


@pytest.mark.parametrize(
    ("tensor", "changes", "message"),
    [
        (3, {}, "mesh.tensor: got 3 with workload.heads 8"),
        (8, {}, "mesh.tensor: got 8 with workload.kv_heads 4"),
        (4, {"workload__hidden": 66}, "mesh.tensor: got 4 with workload.hidden 66"),
        (4, {"workload__context": 6}, "mesh.tensor: got 4 with workload.context 6"),
        (4, {"mesh__stages": 2, "mesh__shards": 64, "accumulate": 64, "workload__depth": 64}, "mesh, accumulate"),
        (2, {"optimizer": {"name": "dion2", "lr": 0.01}}, "mesh.tensor: got 2 with optimizer 'dion2'"),
        (2, {"workload": "byte_gpt"}, "mesh.tensor: got 2 with workload 'byte_gpt'"),
        pytest.param(2, {"schedule": "subspace", "mesh__stages": 2}, "mesh.tensor: got 2", marks=pytest.mark.slow),
    ],
)
def test_layouts_that_cannot_be_planned_are_rejected(tensor, changes, message):
    with pytest.raises(InputError, match=message):
        make_plan(tensor, **changes)


def test_training_is_rejected_before_it_starts(tmp_path):
    with pytest.raises(InputError, match=r"mesh\.tensor: got 2.*simdist plan.*simdist launch"):
        simdist.run(override(BASE, {"mesh.tensor": 2}), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_compressor_that_sees_only_slices_gets_a_note():
    notes = make_plan(2, mesh__replicas=2, compression__replicas={"name": "powersgd", "matrices": "shard"}).notes
    assert any(note.startswith("compression.replicas: each of the 2 ") for note in notes)
