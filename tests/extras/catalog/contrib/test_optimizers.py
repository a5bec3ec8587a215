"""The contributed optimizers against closed forms and recorded results of their authors' code."""

import pytest
import torch

from simdist.errors import InputError
from simdist.program.random import normal
from tests.extras.catalog.contrib.problems import (
    MODULE,
    assert_close,
    compute_loss,
    configure,
    make_job,
    pose,
    tensor,
    train,
)


def follow(gradients, **optimizer):
    """Return the distance traveled, on two shards, with the given gradient in each step."""
    problem = pose({"w": [0.0] * len(gradients[0])}, lambda p, g: p["w"] @ g, lambda _, step: gradients[step - 1])
    return (-train(problem, len(gradients), shards=2, optimizer={"lr": 1.0, **optimizer})["w"]).tolist()


@pytest.mark.parametrize(
    ("optimizer", "gradients", "expected"),
    [
        ({"name": "sgd_sai", "lr": 0.01}, [[3, 4]], [0.21213, 0.28284]),
        ({"name": "sgd_sai"}, [[3]], [3]),
        ({"name": "sgd_sai"}, [[0, 0, 0, 0], [1, 2, 3, 4]], [0.2, 0.4, 0.6, 0.8]),
        ({"name": "adamomentum"}, [[3, -4]] * 2, [10 + 6.586, -10 - 6.586]),
        ({"name": "median_clip", "tau": 1}, [[0, 0], [3, 4]], [0.6, 0.8]),
        ({"name": "median_clip", "tau": 1, "distance": "l1"}, [[0, 0], [3, 4]], [1, 1]),
        ({"name": "median_clip", "tau": 1, "distance": "huber"}, [[0, 0], [3, 4]], [0.3, 0.4]),
        ({"name": "median_clip", "tau": 1, "distance": "huber"}, [[3, 4], [3.2, 4]], [6.1, 8]),
        ({"name": "median_clip", "tau": 1e9}, [[1, 2], [3, 4]], [4, 6]),
        ({"name": "psps", "initial_samples": 1}, [[0, 0]], [0, 0]),
    ],
)
def test_steps_equal_the_closed_form(optimizer, gradients, expected):
    assert follow(gradients, **optimizer) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("optimizer", "curvature", "factor"),
    [({"name": "nag_gs", "lr": 0.5}, [1, 1], 20 / 27), ({"name": "psps", "initial_samples": 2}, [1, 100], 1 / 4)],
)
def test_two_steps_shrink_a_quadratic_by_the_known_factor(optimizer, curvature, factor):
    problem = pose({"w": [1, -2]}, lambda p, _: tensor(curvature) @ p["w"] ** 2 / 2)
    assert_close(train(problem, 2, optimizer=optimizer)["w"], factor * tensor([1, -2]))


START = {"a": [1.0, -0.5, 0.25], "b": [0.05, 2.0]}


def compute_quartic(params, data):
    """Its Hessian is diagonal, so Hutchinson's estimate does not depend on the random signs."""
    return (params["a"] ** 4 + (params["a"] - 0.5) ** 2).sum() + (params["b"] ** 4).sum() / 4


#: The parameters after five float64 steps from START on compute_quartic, without weight decay and otherwise with the
#: defaults of AdaM3 in wyzjack/AdaM3 e715cde, NAGGS in naggsopt/naggs 9c5505c, SGD_sai in AnonymousAlethiometer/SGD_SaI
#: e213080 and PSPS in fxrshed/ScaledSPS 46517ee.
RECORDED = [
    ({"name": "adamomentum", "lr": 0.01}, [0.720827748, -0.215787365, 0.43899821, 0.039656953, 1.71447648]),
    (
        {"name": "nag_gs", "lr": 0.1, "mu": 0.5, "gamma": 2},
        [0.749881584, -0.363626395, 0.274347001, 0.049992838, 1.59207559],
    ),
    ({"name": "sgd_sai", "lr": 0.01}, [0.661067209, -0.323430003, 0.281183991, 0.049991161, 1.464697594]),
    ({"name": "psps", "preconditioner": "none"}, [0.376561711, 0.196263507, 0.379231406, 0.049795931, 0.432442514]),
    ({"name": "psps", "initial_samples": 1}, [0.377304793, 0.334271407, 0.258655011, 0.040032059, 0.591654263]),
    (
        {"name": "psps", "initial_samples": 1, "slack": "l1"},
        [0.654274976, 0.013591237, 0.379819233, 0.048352948, 1.348531124],
    ),
    (
        {"name": "psps", "initial_samples": 1, "slack": "l2"},
        [0.653835755, 0.014446793, 0.379845506, 0.048347734, 1.347648076],
    ),
]


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(("optimizer", "expected"), RECORDED)
def test_parameters_equal_those_of_the_authors_code(optimizer, expected):
    found = train(pose(START, compute_quartic), 5, shards=2, optimizer=optimizer)
    assert torch.cat([found["a"], found["b"]]).tolist() == pytest.approx(expected, abs=1e-8)


def test_psps_on_a_module_uses_the_hessian_of_the_global_batch():
    optimizer = {"name": "psps", "initial_samples": 1, "beta": 0.5}
    task = make_job(configure({**MODULE, "batch": 8}, 1)).task
    params, batch = task.initial(), task.batch(0, 1)
    grads, hessian = (
        torch.func.grad(compute_loss)(params, batch),
        torch.func.jacrev(torch.func.grad(compute_loss))(params, batch),
    )
    signs = [{n: normal(x.shape, 0, f"psps/{n}", i, 0).sign() for n, x in params.items()} for i in range(2)]
    diagonal = {
        n: sum(z[n] * torch.tensordot(hessian[n][m], z[m], z[m].ndim) for z in signs for m in z) / 2 for n in params
    }
    scaled = {n: g / diagonal[n].abs().clamp(min=0.1) for n, g in grads.items()}
    size = compute_loss(params, batch) / sum((g * scaled[n]).sum() for n, g in grads.items())
    found = train({**MODULE, "batch": 1}, 1, replicas=2, shards=2, accumulate=2, optimizer=optimizer)
    assert_close(found, {n: x - size * scaled[n] for n, x in params.items()})


def test_huber_threshold_is_rejected_with_another_distance():
    with pytest.raises(InputError, match=r"optimizer.* mu 2"):
        configure("teacher", 1, optimizer={"name": "median_clip", "lr": 0.1, "mu": 2})
