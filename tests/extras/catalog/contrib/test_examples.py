"""The example scenarios of federated PCA, PGD training, SAF and MESA against known answers."""

import math
from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.base.settings.registry import load_file
from simdist._src.runs.scenario.overrides import override
from tests.extras.catalog.contrib.problems import assert_close, make_job, pose, tensor, train


def load(name):
    return load_file(Path(__file__).parents[4] / "scenarios" / f"{name}.py")


def compute_residual(params, x):
    return (x - x @ params["basis"] @ params["basis"].T).square().sum(1).mean()


DATA = [[[6**0.5, 0], [0, 2**0.5]], [[1, 1], [0, 2]]]


@pytest.mark.slow
def test_fedpg_step_equals_the_closed_form():
    problem = pose({"basis": [[0.5**0.5]] * 2}, compute_residual, lambda i, _: DATA[i])
    found = train(problem, 1, 2, schedule=load("federated_pca").FedPCA(every=1))
    assert_close(found["basis"], tensor([[3], [2]]) / 13**0.5)


@pytest.mark.slow
def test_fedpe_descends_the_augmented_lagrangian():
    def excess(u):
        return (u.T @ u - 1).relu() ** 2

    def lagrangian(u, y, t, z, x):
        terms = (y * (u - z) + (u - z) ** 2 / 2).sum() + (t * excess(u) + excess(u) ** 2 / 2).sum()
        return compute_residual({"basis": u}, x) + terms

    z = tensor([[1], [0.5]])
    clients = [(z, 0, 0)] * 2
    for _ in range(3):
        clients = [(u, y + u - z, t + excess(u)) for u, y, t in clients]
        grads = [torch.func.grad(lagrangian)(*one, z, tensor(x)) for one, x in zip(clients, DATA, strict=True)]
        clients = [(u - 0.1 * g, y, t) for (u, y, t), g in zip(clients, grads, strict=True)]
        z = (clients[0][0] + clients[1][0]) / 2
    problem = pose({"basis": [[1], [0.5]]}, compute_residual, lambda i, _: DATA[i])
    assert_close(
        train(problem, 3, 3, schedule=load("federated_pca").FedPCA(every=1, rho=1, manifold=False))["basis"], z
    )


@pytest.mark.slow
@pytest.mark.parametrize("radius", [0, 0.1])
def test_pgd_lowers_a_logistic_margin_by_the_radius_times_the_l1_norm(radius):
    problem = pose({"w": [1, -2]}, lambda p, x: (-x @ p["w"]).exp().log1p().mean(), lambda *_: [[3, 1]])
    found = train(problem, 1, 2, schedule=load("federated_pgd").FedPGD(every=1, radius=radius))
    assert_close(found["w"], tensor([1, -2]) + 0.1 * tensor([3 - radius, 1 + radius]) / (1 + math.exp(1 - 3 * radius)))


def test_trajectory_loss_and_its_gradient_equal_the_closed_form():
    differentiate = torch.func.grad_and_value(load("saf_mesa").compute_divergence)
    grad, value = differentiate(tensor([0, 0]), tensor([5 * math.log(3), 0]))
    assert [*grad.tolist(), value.item()] == pytest.approx([-1.25, 1.25, 3.2703], abs=1e-4)


def test_saf_recalls_the_logits_of_two_visits_ago():
    model = load("saf_mesa").SAF()
    recalled = [model.recall(None, torch.tensor([7]), torch.full((1, 10), x)).mean() for x in (1.0, 2.0, 3.0, 4.0)]
    assert recalled == [0, 0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SAF", "MESA"])
def test_workers_keep_their_own_references_and_send_only_gradients(name, monkeypatch):
    example = load("saf_mesa")
    monkeypatch.setattr(example, "START", 0)
    scenario = override(example.scenario(), {"steps": 3, "dtype": "float64", **example.sweep().methods[name]})
    task, run = make_job(scenario).task, simdist.run(scenario, progress=False)
    models = [getattr(example, name)().double() for _ in range(2)]
    for model in models:
        model.load_state_dict(task.initial())
        model.net = models[0].net
    optimizer = torch.optim.SGD(models[0].net.parameters(), lr=0.1, momentum=0.9)
    for step in (1, 2, 3):
        optimizer.zero_grad()
        sum(model(*task.worker_batch(i, 1, step)) / 2 for i, model in enumerate(models)).backward()
        optimizer.step()
    assert_close(dict(run.parameters), dict(models[0].state_dict()))
    assert set(run.ledger[run.ledger.sent_bytes_total > 0].purpose) == {"grad_reduce"}
