"""``mesh.shard_dim: auto`` removes padding without changing training, and heavy padding is reported."""

from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.resharding import needs_resharding, reshard_checkpoint
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.checkpoints import Checkpoint
from simdist.errors import InputError

ADAMW, MUON = {"name": "adamw", "lr": 0.01}, {"name": "muon", "lr": 0.01}
DION = {"name": "orth_dion", "lr": 0.01, "rank": 2}
#: On 4 shards, the experts and the router move to dimension 1. The 11 rows of two of the stacks are still padded.
SIZES = {"width": 8, "depth": 1, "heads": 2, "hidden": 11, "vocabulary": 256, "context": 4}
EXPERTS = {"name": "decoder", **SIZES, "experts": 2, "active_experts": 2, "validation_batches": 1}


def make_scenario(replicas=2, shards=4, shard_dim="auto", mesh=None, **settings):
    return Scenario.from_dict(
        {
            "steps": 4,
            "dtype": "float64",
            "workload": {**EXPERTS, "batch": 8 // (replicas * shards)},
            "mesh": {"replicas": replicas, "shards": shards, "shard_dim": shard_dim, **(mesh or {})},
            "optimizer": ADAMW,
            **settings,
        }
    )


def train(*scenarios):
    """Divide 4 steps among the scenarios, resuming each from the one before, and return the final parameters."""
    checkpoint, count = None, 4 // len(scenarios)
    for index, scenario in enumerate(scenarios):
        job, done = build_job(scenario, build_task(scenario)), index * count
        with build_engine(scenario, job) as engine:
            if checkpoint is not None:
                blocks = checkpoint.blocks
                if needs_resharding(checkpoint, job):
                    blocks, _ = reshard_checkpoint(checkpoint, engine, scenario.schedule, job)
                engine.restore(blocks, done)
            list(engine.steps(done + 1, done + count))
            checkpoint = Checkpoint(
                Path("saved"), done + count, scenario.to_dict(), {}, {}, 0.0, list(engine.save()), None
            )
            params = engine.parameters()
    return params


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"clip_grad_norm": 0.1, "evaluation": {"ema": 0.5}},
        {"optimizer": MUON, "schedule": {"name": "diloco", "every": 2}},
        {"optimizer": DION, "mesh": {"matrix_batches": "owners"}},
        {"optimizer": DION, "engine": {"name": "stacked", "threads": 1}},
        {"optimizer": {"name": "torch.optim:RMSprop", "lr": 0.001}},
    ],
    ids=["adamw", "muon diloco", "dion batches", "dion stacked", "torch"],
)
def test_training_is_the_same_as_on_dimension_0(settings):
    scenario = make_scenario(**settings)
    assert build_job(scenario, build_task(scenario)).shard_dims["blocks.0.mlp.down.weight"] == 1
    torch.testing.assert_close(train(scenario), train(make_scenario(shard_dim=None, **settings)), rtol=0, atol=1e-9)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [ADAMW, DION], ids=["adamw", "dion"])
def test_resuming_is_exact_and_may_change_the_dimension(optimizer):
    moved, plain = make_scenario(1, 4, optimizer=optimizer), make_scenario(1, 2, optimizer=optimizer)
    unbroken = train(moved)
    torch.testing.assert_close(train(moved, moved), unbroken, rtol=0, atol=0)
    padded = make_scenario(1, 4, None, optimizer=optimizer)
    torch.testing.assert_close(train(moved, plain, moved, padded), unbroken, rtol=0, atol=1e-9)


@pytest.mark.slow
def test_compression_state_cannot_change_the_dimension():
    settings = {"compression": {"replicas": {"name": "error_feedback", "codec": "int8"}}}
    with pytest.raises(InputError, match=r"mesh\.shard_dim"):
        train(make_scenario(**settings), make_scenario(shard_dim=None, **settings))


def test_an_optimizer_that_depends_on_shapes_keeps_dimension_0():
    scenario = make_scenario(optimizer={"name": "torch.optim:Adafactor", "lr": 0.01})
    job = build_job(scenario, build_task(scenario))
    assert not job.shard_dims
    assert any(note.startswith("mesh.shard_dim") for note in job.notes)


@pytest.mark.slow
def test_a_run_sends_the_bytes_of_the_closed_form_and_of_its_plan(tmp_path):
    scenario = make_scenario(1, 4, workload={**EXPERTS, "hidden": 12}, steps=1)
    planned, run = simdist.plan(scenario), simdist.run(scenario, tmp_path / "run", progress=False)
    assert planned.sent["grad_reduce", "shards"] == 8 * planned.parameters * 3 / 4
    assert run.summary["ledger_sha256"] == planned.ledger.sha256()


@pytest.mark.slow
def test_a_plan_names_the_padding_and_the_setting_that_removes_it():
    settings = {"mesh.shards": 64, "workload.depth": 1}
    padded, moved = (simdist.plan("mixtral-8x7b", {**settings, "mesh.shard_dim": dim}) for dim in (None, "auto"))
    exact = 4 * moved.parameters * 63 / 64
    assert moved.sent["grad_reduce", "shards"] == exact
    assert not any("padding" in note for note in moved.notes)
    (note,) = (note for note in padded.notes if "padding" in note)
    ratio = padded.sent["grad_reduce", "shards"] / exact
    assert all(text in note for text in (f"{ratio:.2f}", "blocks.*.mlp.up.weight", "mesh.shard_dim=auto"))


def test_padding_that_no_dimension_avoids_is_reported_too():
    scenario = make_scenario(workload={"name": "teacher", "rows": 2, "columns": 7}, optimizer=MUON, mesh={"shards": 8})
    (note,) = (note for note in build_job(scenario, build_task(scenario)).notes if note.startswith("mesh.shards"))
    assert all(text in note for text in ("padding", "4.00", "mesh.replicas"))
