"""FedSVD against a plain loop with a dense SVD, and against FFA-LoRA."""

import pytest
import torch
import torch.nn.functional as F

import simdist
from simdist._src.extras.catalog.schedules.federated.fedsvd import refactor
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from simdist.program.random import stream
from tests.extras.catalog.schedules.federated.lora import LORA_WORKLOAD, RANK, WIDTH, A, B, LoraModel

EVERY, ROUNDS, LR = 2, 4, 0.5


def build_model_with_frozen_a():
    model = LoraModel()
    model.layer.lora_A.requires_grad_(False)
    return model


def build_odd_model_with_classifier():
    return torch.nn.Sequential(LoraModel(rank=3), torch.nn.Linear(WIDTH, WIDTH))


def configure(workload=None, shards=1, **schedule):
    settings = {
        "steps": ROUNDS * EVERY,
        "dtype": "float64",
        "workload": {**LORA_WORKLOAD, "partition": "iid", **(workload or {})},
        "mesh": {"replicas": 3, "shards": shards},
        "optimizer": {"name": "sgd", "lr": LR},
        "schedule": {"name": "fedsvd", "every": EVERY, "clients": 4, **schedule},
    }
    return Scenario.from_dict(settings)


def train(*args, **kwargs):
    return simdist.run(configure(*args, **kwargs), progress=False)


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "rank", "columns"), [(7, 3, 5), (2, 4, 6), (6, 4, 3)])
@pytest.mark.parametrize("scale", [0, 1])
def test_refactoring_keeps_the_product_and_makes_a_orthonormal(rows, rank, columns, scale):
    generator = torch.Generator().manual_seed(0)
    b, a = (torch.randn(shape, generator=generator).double() for shape in ((rows, rank), (rank, columns)))
    new_b, new_a = refactor(scale * b, a)
    torch.testing.assert_close(new_b @ new_a, scale * b @ a)
    torch.testing.assert_close(new_a @ new_a.T, torch.diag(torch.arange(rank) < columns).double())
    count = min(rows, rank, columns)
    torch.testing.assert_close(new_b.norm(dim=0)[:count], torch.linalg.svdvals(scale * b @ a)[:count])


def test_refactoring_passes_on_the_values_of_a_diverged_run():
    assert refactor(torch.full((4, 2), torch.nan), torch.ones(2, 4))[0].isnan().all()


@pytest.mark.parametrize("refresh_every", [1, 3])
def test_fedsvd_equals_a_plain_loop(refresh_every):
    run = train(refresh_every=refresh_every)
    task = build_task(run.scenario)
    params = task.initial()
    a, b = params[A], params[B]
    for index in range(ROUNDS):
        clients, trained = torch.randperm(4, generator=stream(0, "clients", 0, index))[:2].sort().values, []
        for slot, client in enumerate(clients.tolist(), 1):
            own = b
            for step in range(index * EVERY + 1, (index + 1) * EVERY + 1):
                (x, y), own = task.shard_batch(client, slot, step), own.detach().requires_grad_()
                out = F.linear(x, params["layer.base_layer.weight"] + own @ a, params["layer.base_layer.bias"])
                own = own - LR * torch.autograd.grad(F.mse_loss(out.tanh(), y), own)[0]
            trained.append(own.detach())
        b = torch.stack(trained).mean(0)
        if (index + 1) % refresh_every == 0:
            u, s, vh = torch.linalg.svd(b @ a)
            b, a = u[:, :RANK] * s[:RANK], vh[:RANK]
    torch.testing.assert_close(run.parameters[B] @ run.parameters[A], b @ a, rtol=0, atol=1e-12)
    torch.testing.assert_close(run.parameters[A].abs(), a.abs(), rtol=0, atol=1e-9)


@pytest.mark.slow
def test_never_refreshing_is_ffa_lora():
    never, ffa = train(refresh_every=0), train({"model": build_model_with_frozen_a}, name="fedavg")
    assert never.summary["params_sha256"] == ffa.summary["params_sha256"]
    assert never.summary["sent_bytes_total"] == ffa.summary["sent_bytes_total"] == ROUNDS * 2 * 2 * WIDTH * RANK * 8


@pytest.mark.slow
def test_shards_refactor_padded_factors_and_other_parameters_are_averaged():
    workload = {"model": build_odd_model_with_classifier}
    sharded, whole = train({**workload, "batch": 2}, shards=2), train(workload)
    torch.testing.assert_close(sharded.parameters, whole.parameters, rtol=0, atol=1e-9)
    assert not whole.parameters["1.weight"].equal(build_task(whole.scenario).initial()["1.weight"])


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"factors": {"down": "up"}}, "schedule.factors.*down"),
        ({"factors": {"lora_B": "lora_B_missing", "base_layer.bias": "lora_B.default.weight"}}, "shape"),
    ],
)
def test_impossible_settings_are_rejected(settings, key):
    with pytest.raises(InputError, match=key):
        train(**settings)
