"""Split learning against centralized training, FedAvg and plain loops, and its bytes with frozen parts."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError

pytestmark = pytest.mark.slow

WIDTH, BATCH, EVERY, STEPS, LR = 4, 3, 2, 4, 0.2
ACTIVATIONS, LAYER = BATCH * WIDTH * 8, WIDTH * (WIDTH + 1) * 8
U_SHAPE = {"tail": "2"}


def build_chain(frozen=()):
    model = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(3)))
    for index in frozen:
        model[index].requires_grad_(False)
    return model


def freeze_body():
    return build_chain([1])


def freeze_head():
    return build_chain([0])


def freeze_head_and_body():
    return build_chain([0, 1])


def freeze_head_and_tail():
    return build_chain([0, 2])


def build_tied():
    model = build_chain()
    model[2][0].weight = model[0][0].weight
    return model


def build_normalized():
    model = build_chain()
    for block in model:
        block.append(nn.BatchNorm1d(WIDTH))
    return model


def build_narrowing():
    return nn.Sequential(nn.Linear(WIDTH, 5), nn.Linear(5, 3), nn.Linear(3, WIDTH))


def build_dataset():
    x = torch.randn(100, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.flip(1).tanh())


def configure(model=build_chain, slots=2, changes=None, **schedule):
    workload = {"name": "module", "model": model, "dataset": build_dataset, "loss": "torch.nn.functional:mse_loss"}
    settings = {
        "steps": STEPS,
        "dtype": "float64",
        "workload": {**workload, "batch": BATCH, "validation_batches": 1, "partition": "iid"},
        "mesh": {"replicas": 1 + slots},
        "optimizer": {"name": "sgd", "lr": LR},
        "schedule": {"name": "split_learning", "every": EVERY, **schedule},
        **(changes or {}),
    }
    return Scenario.from_dict(settings)


def train(*args, **kwargs):
    return simdist.run(configure(*args, **kwargs), progress=False)


def compute_gradients(params, batch, layers=(0, 1, 2)):
    leaves = {name: x.detach().requires_grad_() for name, x in params.items() if int(name[0]) in layers}
    x = batch[0]
    for index in layers:
        x = F.linear(x, leaves[f"{index}.0.weight"], leaves[f"{index}.0.bias"]).tanh()
    return dict(zip(leaves, torch.autograd.grad(F.mse_loss(x, batch[1]), list(leaves.values())), strict=True))


@pytest.mark.cover(3)
@pytest.mark.parametrize("shape", [{}, U_SHAPE], ids=["plain", "U"])
@pytest.mark.parametrize("clients", [1, 2])
def test_relay_equals_centralized_training_on_each_client_in_turn(shape, clients):
    run = train(slots=1, clients=clients, variant="relay", **shape)
    task = build_task(run.scenario)
    params = {name: nn.Parameter(x) for name, x in task.initial().items()}
    optimizer = torch.optim.SGD(params.values(), lr=LR)
    for step in range(1, STEPS + 1):
        for name, grad in compute_gradients(params, task.shard_batch((step - 1) // EVERY % clients, 1, step)).items():
            params[name].grad = grad
        optimizer.step()
    torch.testing.assert_close(run.parameters, {k: x.data for k, x in params.items()}, rtol=0, atol=1e-14)


@pytest.mark.cover(2)
@pytest.mark.parametrize("schedule", [{}, U_SHAPE, {**U_SHAPE, "local_loss_steps": 1}], ids=["plain", "U", "local"])
def test_splitfed_v2_equals_a_plain_loop(schedule):
    run = train(**schedule)
    task = build_task(run.scenario)
    model, held = task.initial(), "02" if "tail" in schedule else "0"
    for step in range(1, STEPS + 1):
        position = (step - 1) % EVERY
        if position == 0:
            clients = [{name: x for name, x in model.items() if name[0] in held} for _ in range(2)]
        for client, own in enumerate(clients):
            layers = (0, 2) if position < schedule.get("local_loss_steps", 0) else (0, 1, 2)
            grads = compute_gradients(model | own, task.shard_batch(client, client + 1, step), layers)
            for name, grad in grads.items():
                side = own if name in own else model
                side[name] = side[name] - LR * grad
        if position == EVERY - 1:
            model |= {name: (x + clients[1][name]) / 2 for name, x in clients[0].items()}
    torch.testing.assert_close(run.parameters, model, rtol=0, atol=1e-14)


GPT = {"name": "byte_gpt", "width": 8, "depth": 3, "heads": 2, "hidden": 8, "context": 4, "batch": 1}
ADAMW = {"optimizer": {"name": "adamw", "lr": 0.01}}
SHARDED = {"accumulate": 2, "mesh": {"replicas": 3, "shards": 2, "reshard_after_forward": True}}


@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("model", "changes", "schedule"),
    [
        (build_chain, ADAMW, {}),
        (build_chain, SHARDED, U_SHAPE),
        (build_tied, {}, U_SHAPE),
        (build_normalized, {"accumulate": 2}, U_SHAPE),
        (freeze_body, {}, U_SHAPE),
        (freeze_head_and_tail, {}, U_SHAPE),
        (None, {"workload": {**GPT, "validation_batches": 1}}, {"cut": "blocks.1", "tail": "blocks.2"}),
    ],
)
def test_splitfed_v1_equals_fedavg(model, changes, schedule):
    split = train(model, changes=changes, clients=3, variant="splitfed_v1", **schedule)
    whole = train(model, changes=changes, clients=3, name="fedavg")
    torch.testing.assert_close(split.parameters, whole.parameters, rtol=0, atol=1e-12)
    for column in ("train_loss", "val_loss"):
        assert split.steps[column].tolist() == pytest.approx(whole.steps[column].tolist(), nan_ok=True, abs=1e-12)


@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("model", "schedule", "forward", "backward", "layers"),
    [
        (build_chain, {}, 1, 1, 1),
        (freeze_head, {}, 1, 0, 0),
        (build_chain, U_SHAPE, 2, 2, 2),
        (freeze_body, U_SHAPE, 2, 2, 2),
        (freeze_head, U_SHAPE, 2, 1, 1),
        (freeze_head_and_body, U_SHAPE, 2, 0, 1),
        (freeze_body, {**U_SHAPE, "local_loss_steps": 1}, 1, 1, 2),
    ],
)
def test_bytes_match_the_closed_form_in_runs_and_plans(model, schedule, forward, backward, layers):
    run = train(model, changes={"wire": {"activations": "bf16"}, "clip_grad_norm": 0.1}, **schedule)
    sent = run.ledger.groupby("purpose").sent_bytes_total.sum()
    weights = 2 * STEPS // EVERY * layers * LAYER
    expected = {
        "activations": 2 * STEPS * forward * ACTIVATIONS // 4,
        "activation_grads": 2 * STEPS * backward * ACTIVATIONS,
        "param_pull": weights,
        "outer_push": weights,
    }
    assert sent[sent > 0].to_dict() == {purpose: size for purpose, size in expected.items() if size}
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]


def test_frozen_parts_take_less_time():
    changes = {"network": {"bandwidth": "1Tbit/s", "latency": 0}, "compute": {"device": "custom", "peak_flops": 1e3}}
    models = build_chain, freeze_body, freeze_head_and_body
    seconds = [plan(configure(model, changes=changes, **U_SHAPE)).times[-1].simulated_seconds for model in models]
    assert seconds[0] > seconds[1] > seconds[2]


def test_splitfed_v1_resumes_exactly_within_a_round(tmp_path):
    scenario = configure(build_normalized, changes=ADAMW, variant="splitfed_v1", **U_SHAPE)
    stopped = simdist.run(scenario, tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 3)
    resumed, whole = simdist.resume(stopped, progress=False), simdist.run(scenario, progress=False)
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.parametrize(
    ("model", "schedule", "key"),
    [
        (build_chain, {"cut": "middle"}, "schedule.cut.*middle"),
        (build_chain, {"cut": "2", "tail": "1"}, "schedule.tail.*'1'"),
        (build_chain, {"variant": "relay"}, "mesh.replicas.*3"),
        (build_chain, {"local_loss_steps": 1}, "local_loss_steps 1"),
        (build_narrowing, {**U_SHAPE, "local_loss_steps": 1}, "schedule.local_loss_steps"),
        (build_tied, {}, "schedule.tail.*weight"),
    ],
)
def test_impossible_settings_are_rejected(model, schedule, key):
    with pytest.raises(InputError, match=key):
        train(model, **schedule)
