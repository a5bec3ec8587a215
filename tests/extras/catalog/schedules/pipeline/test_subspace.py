"""Protocol Models: the messages are lossless, the bytes match the formula, and the last stage keeps its rank."""

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.pipeline.subspace import SubspaceLink, SubspaceProgram
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

STEPS, MICROS, WIDTH, HIDDEN, RANK, TOKENS = 3, 2, 8, 12, 3, 2 * 4
SIZES = {"width": WIDTH, "depth": 3, "heads": 2, "hidden": HIDDEN, "context": 4, "batch": 2, "validation_batches": 1}
BYTE_GPT = {"name": "byte_gpt", **SIZES}
GPT2 = {"name": "decoder", **SIZES, "vocabulary": 257, "norm": "layer", "positions": "learned", "biases": True}
GPT2 |= {"mlp": "gelu", "tied": True, "window": 5}


@pytest.fixture
def train(tmp_path_factory):
    def train(**changes):
        settings = {
            "steps": STEPS,
            "dtype": "float64",
            "workload": BYTE_GPT,
            "mesh": {"stages": 3},
            "accumulate": MICROS,
            "optimizer": {"name": "adamw", "lr": 0.01},
            "schedule": {"name": "subspace", "rank": RANK},
        }
        folder = tmp_path_factory.mktemp("subspace") / "run"
        return simdist.run(Scenario.from_dict(settings | changes), folder, progress=False)

    return train


@pytest.fixture
def errors(monkeypatch):
    """Collect the largest difference between each sent activation and its reconstruction."""
    send, receive, sent, errors = SubspaceLink.send, SubspaceLink.receive, {}, []

    async def record(self, worker, direction, tensors, micro):
        sent.setdefault((direction, worker.mesh.stages.index), []).append(tensors[0])
        await send(self, worker, direction, tensors, micro)

    async def compare(self, worker, direction, micro):
        (x,) = await receive(self, worker, direction, micro)
        if direction == "activations" and not x.is_meta:
            errors.append((x - sent[direction, worker.mesh.stages.index - 1].pop(0)).abs().max().item())
        return (x,)

    monkeypatch.setattr(SubspaceLink, "send", record)
    monkeypatch.setattr(SubspaceLink, "receive", compare)
    return errors


def measure_written_rank(run, *blocks):
    """Return the dimension of the space to which the blocks write."""
    prefixes = tuple(f"blocks.{block}.{layer}" for block in blocks for layer in ("attn.out", "mlp.down"))
    written = [x.reshape(WIDTH, -1) for name, x in run.parameters.items() if name.startswith(prefixes)]
    return int(torch.linalg.matrix_rank(torch.cat(written, 1), rtol=1e-12))


def test_activations_are_reconstructed_throughout_training(train, errors):
    train(workload=GPT2, dtype="float32")
    assert len(errors) == STEPS * MICROS * 2
    assert max(errors) < 1e-6


@pytest.mark.slow
def test_the_reconstruction_error_grows_without_the_projection(train, errors, monkeypatch):
    async def skip(self, worker, local):
        return {}

    monkeypatch.setattr(SubspaceProgram, "_project", skip)
    train(mesh={"stages": 2})
    first, second, third = torch.tensor(errors).view(STEPS, -1).amax(1)
    assert first < 1e-12 < 1e-3 < second < third


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "optimizer", "mesh", "engine"),
    [
        (GPT2, {"name": "adamw", "lr": 0.01, "eps": 1e-4}, {"shards": 3}, "stacked"),
        (BYTE_GPT, {"name": "orth_dion", "lr": 0.02, "rank": 2}, {"replicas": 2}, "inline"),
    ],
)
def test_stages_train_the_same_model_as_one_stage(train, workload, optimizer, mesh, engine):
    shared = {"workload": workload, "optimizer": optimizer, "clip_grad_norm": 0.1, "evaluation": {"ema": 0.5}}
    staged = train(**shared, mesh={**mesh, "stages": 2, "split_at": ["blocks.2"]})
    whole = train(**shared, mesh=mesh, engine={"name": engine})
    torch.testing.assert_close(staged.parameters, whole.parameters, rtol=0, atol=1e-10)
    assert staged.steps.grad_norm.tolist() == pytest.approx(whole.steps.grad_norm.tolist(), rel=1e-10)
    assert staged.steps.grad_norm.min() > 0.1
    assert measure_written_rank(staged, 0, 1) == RANK


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "constrained"),
    [({}, 2), ({"stages": 3}, 2), *(({"stages": 2, "split_at": [f"blocks.{i}"]}, i) for i in (0, 1))],
)
def test_only_blocks_before_the_last_boundary_are_constrained(train, errors, mesh, constrained):
    run = train(mesh=mesh)
    assert [measure_written_rank(run, i) for i in range(3)] == [RANK] * constrained + [WIDTH] * (3 - constrained)
    assert max(errors, default=0) < 1e-12


@pytest.mark.slow
def test_full_rank_equals_the_plain_pipeline(train):
    full, plain = train(schedule={"name": "subspace", "rank": WIDTH}), train(schedule={"name": "pipeline"})
    torch.testing.assert_close(full.parameters, plain.parameters, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize(("workload", "id_bytes", "biases"), [(BYTE_GPT, 1, 0), (GPT2, 2, 2)])
def test_bytes_equal_the_closed_form_and_the_plan(train, workload, id_bytes, biases):
    run = train(workload=workload, mesh={"stages": 3, "shards": 2}, wire={"activations": "bf16"})
    sent = run.ledger.groupby("purpose").sent_bytes_total.sum()
    tokens = STEPS * MICROS * 2 * 2 * TOKENS  # two boundaries and two shards
    assert sent["activations"] == tokens * (RANK * 2 + id_bytes)
    assert sent["activation_grads"] == tokens * RANK * 8
    assert sent["subspace"] == STEPS * 2 * 2 * RANK * (WIDTH + HIDDEN + biases) * 8
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"schedule": {"name": "subspace", "rank": WIDTH + 1}}, "schedule.rank: got 9"),
        ({"workload": {"name": "teacher"}, "mesh": {}}, "schedule.name: got 'subspace'"),
    ],
)
def test_unsupported_settings_are_rejected(train, changes, message):
    with pytest.raises(InputError, match=message):
        train(**changes)
