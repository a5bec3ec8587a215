"""A step on records is that of transformers' Trainer on any mesh, and its count of labels is in the ledger."""

import pandas as pd
import pytest
import torch
import torch.nn.functional as F

import simdist
from simdist._src.runs.builders import build_task
from tests.models.test_records import LLAMA, write

pytestmark = pytest.mark.slow

STEPS = 2


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    """Return records with 0, 1 or 7 labels."""
    rows = [
        {"input_ids": [*range(i, i + 8)], "completion_mask": [0] * (8 - count) + [1] * count}
        for i, count in enumerate([0, 1, 7] * 15)
    ]
    return write(tmp_path_factory.mktemp("records") / "data.jsonl", rows)


def scenario(corpus, batch=1, average_tokens=True, **changes):
    workload = simdist.workloads.Transformers(
        model="llama", config=LLAMA, corpus=corpus, context=8, batch=batch, average_tokens=average_tokens
    )
    optimizer = {"name": "sgd", "lr": 0.1, "momentum": 0, "weight_decay": 0}
    settings = {"steps": STEPS, "optimizer": optimizer, "engine": {"name": "inline"}, "mesh": {"replicas": 1}}
    return simdist.Scenario(workload=workload, **(settings | changes))


def count_bytes(run):
    return run.ledger.query("purpose == 'label_count'")["sent_bytes_total"].sum()


@pytest.fixture(scope="module")
def trainer(corpus, tmp_path_factory):
    """Return a Trainer that has accumulated the same 8 records per step, one at a time."""
    import transformers

    class OrderedTrainer(transformers.Trainer):
        def get_train_dataloader(self):
            return torch.utils.data.DataLoader(rows, batch_size=None)

    task = build_task(scenario(corpus, accumulate=8))
    batches = [task.batch(slot, step + 1) for step in range(STEPS) for slot in range(8)]
    rows = [{"input_ids": x, "labels": F.pad(y[:, :-1], (1, 0), value=-100)} for x, y in batches]
    model = transformers.LlamaForCausalLM(task.module.config)
    model.load_state_dict(task.initial())
    arguments = transformers.TrainingArguments(
        str(tmp_path_factory.mktemp("trainer")),
        max_steps=STEPS,
        gradient_accumulation_steps=8,
        optim="sgd",
        learning_rate=0.1,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = OrderedTrainer(model, arguments)
    trainer.train()
    return trainer


@pytest.mark.external
@pytest.mark.parametrize(
    "changes",
    [
        {"batch": 8},
        {"accumulate": 8, "accumulate_sync": "every"},
        {"mesh": {"replicas": 2, "shards": 2}, "accumulate": 2},
        {"mesh": {"replicas": 4, "shards": 2}, "engine": {"name": "stacked"}},
        {"mesh": {"replicas": 2, "stages": 2}, "accumulate": 4},
    ],
    ids=str,
)
def test_steps_equal_those_of_the_trainer(changes, corpus, trainer, tmp_path):
    settings = scenario(corpus, **changes)
    run = simdist.run(settings, tmp_path / "run", progress=False)
    torch.testing.assert_close(dict(run.parameters), dict(trainer.model.state_dict()), rtol=0, atol=1e-6)
    losses = [row["loss"] for row in trainer.state.log_history[:STEPS]]
    assert run.steps["train_loss"].tolist() == pytest.approx(losses, abs=1e-4)
    mesh = settings.mesh
    messages = 2 * (mesh.shards - 1) * mesh.replicas + 2 * (mesh.replicas - 1) * mesh.shards
    assert count_bytes(run) == STEPS * 8 * messages
    planned = pd.DataFrame(simdist.plan(settings).ledger.columns())
    assert planned.query("purpose == 'label_count' and step == 1")["sent_bytes_total"].sum() == 8 * messages


@pytest.mark.cover(1, ids=["diloco", "async_server", "split_learning"])
@pytest.mark.parametrize("name", ["diloco", "async_server", "split_learning", "fedavg", "gossip", "gradient_coding"])
def test_independent_replicas_weight_their_own_labels(name, corpus, tmp_path):
    changes = {"schedule": {"name": name}, "mesh": {"replicas": 3}}
    whole = simdist.run(scenario(corpus, 4, **changes), tmp_path / "whole", progress=False)
    split = simdist.run(scenario(corpus, accumulate=4, **changes), tmp_path / "split", progress=False)
    torch.testing.assert_close(split.parameters, whole.parameters)
    assert split.steps["train_loss"].tolist() == pytest.approx(whole.steps["train_loss"].tolist())
    assert count_bytes(split) == 0


def test_equal_weights_need_no_collective_and_are_noted(corpus, tmp_path):
    run = simdist.run(scenario(corpus, average_tokens=False, mesh={"replicas": 2}), tmp_path / "run", progress=False)
    assert count_bytes(run) == 0
    assert "equal weights" in str(run.record.environment["notes"])


@pytest.mark.cover(1, ids=["inline"])
@pytest.mark.parametrize("engine", ["inline", "ray"])
@pytest.mark.parametrize("mesh", [{"replicas": 2, "shards": 2}, {"replicas": 2, "stages": 2}], ids=str)
def test_resumed_run_equals_a_retimed_one(mesh, engine, corpus, tmp_path, request):
    if engine == "ray":
        request.getfixturevalue("warm_actors")
    settings = scenario(corpus, mesh=mesh, accumulate=2, steps=3)
    slow = {"network.bandwidth": "1Mbit/s"}
    whole = simdist.run(settings, tmp_path / "whole", progress=False)
    cut = simdist.run(settings, tmp_path / "cut", settings=slow, on_step=lambda row: row["step"] == 1, progress=False)
    actors = {"engine.actors": 2} if engine == "ray" else {}
    resumed = simdist.resume(cut, settings={"engine.name": engine, **actors}, progress=False)
    columns = ["train_loss", "val_loss", "simulated_seconds", "sent_bytes_total"]
    assert resumed.steps[columns].equals(simdist.retime(whole, slow)[0].steps[columns])
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
