"""All distributed forms of Muon match a dense reference and torch's implementation."""

from __future__ import annotations

from itertools import product

import pytest
import torch
from pydantic import ValidationError
from torch.utils._python_dispatch import TorchDispatchMode

from simdist._src.training.optimizers import MeshShape, stacks
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.spectral import update_scale
from simdist._src.worker.linalg.newton_schulz import COEFFICIENTS
from simdist.errors import InputError
from tests.training.optimizers import references, references_muon
from tests.training.optimizers.harness import (
    DRIVERS,
    Coroutines,
    Driver,
    Parameter,
    agrees,
    everywhere,
    first_value,
    random_gradient,
    train,
)
from tests.training.optimizers.references_muon import PARAMETERS

RULES = [
    Muon(lr=0.1),
    Muon(lr=0.1, convention="sum", nesterov=False, coefficients="polar_express", scale="spectral", weight_decay=0.1),
    Muon(lr=0.1, convention="sum", coefficients="microsoft", scale="rms", mu=0.8),
    Muon(lr=0.1, nesterov=False, ns_steps=7, scale="dmin_dmax"),
]


needs_torch_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")


@pytest.mark.slow
@pytest.mark.cover(20)
@everywhere
@pytest.mark.parametrize(("rule", "form"), list(product(RULES, ["owner", "gather"])))
def test_agrees_with_the_dense_judge(driver: Driver, mesh: MeshShape, rule: Muon, form: str) -> None:
    table = COEFFICIENTS[rule.coefficients]
    agrees(
        lambda p, grads: references.muon(
            first_value(p),
            grads,
            lr=rule.lr,
            weight_decay=rule.weight_decay,
            scale=update_scale(rule.scale, *p.shape, 1),
            mu=rule.mu,
            ema=rule.convention == "ema",
            nesterov=rule.nesterov,
            steps=list(table.take(rule.ns_steps)),
            margin=table.margin,
            eps=table.eps,
        ),
        *(driver, mesh, rule.model_copy(update={"form": form}), PARAMETERS),
    )


class WithoutCasts(TorchDispatchMode):
    """Replaces casts to bfloat16 with copies, whichever method a version of torch calls for them."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func is torch.ops.aten._to_copy.default and kwargs.get("dtype") == torch.bfloat16:
            return args[0].clone()
        return func(*args, **(kwargs or {}))


def by_torch(parameter: Parameter, **options: object) -> torch.Tensor:
    gradient = random_gradient([parameter])
    x = torch.nn.Parameter(first_value(parameter))
    optimizer = torch.optim.Muon([x], lr=0.1, weight_decay=0.2, momentum=0.9, **options)
    for step in range(5):
        x.grad = gradient(parameter.name, step, 0)
        optimizer.step()
    return x.detach()


def by_us(parameter: Parameter, **options: object) -> torch.Tensor:
    rule = Muon(lr=0.1, weight_decay=0.2, mu=0.9, **options)
    trained = train(Coroutines(), MeshShape(1, 1), rule, [parameter], random_gradient([parameter])).results[0]
    return trained.parameters[parameter.name]


@pytest.mark.slow(quick=6)
@pytest.mark.external
@needs_torch_muon
@pytest.mark.parametrize("shape", [(24, 16), (6, 11)])
@pytest.mark.parametrize("nesterov", [True, False])
@pytest.mark.parametrize(("adjust", "scale"), [("original", "spectral_clipped"), ("match_rms_adamw", "rms")])
def test_agrees_with_torch_muon(shape: tuple[int, int], nesterov: bool, adjust: str, scale: str) -> None:
    """With torch's cast to bfloat16 taken out. What is left: it clamps the norm by 1e-7, where we add 1e-7."""
    parameter = Parameter("a", shape)
    with WithoutCasts():
        theirs = by_torch(parameter, nesterov=nesterov, adjust_lr_fn=adjust, ns_steps=4)
    ours = by_us(parameter, nesterov=nesterov, scale=scale, ns_steps=4)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-6)


@pytest.mark.external
@needs_torch_muon
def test_agrees_with_torch_muon_in_its_precision() -> None:
    """Both iterate in bfloat16; what is left is the order of the roundings."""
    parameter = Parameter("a", (24, 16))
    theirs = by_torch(parameter, nesterov=True)
    moved = (theirs - first_value(parameter)).norm()
    assert (by_us(parameter, ns_dtype="bfloat16") - theirs).norm() < 0.02 * moved


def test_forms_share_the_work_differently() -> None:
    parameters, mesh = [Parameter(f"p{i}", (8, 8)) for i in range(4)], MeshShape(1, 4)
    gradient = random_gradient(parameters)
    owner, gather = (
        train(Coroutines(), mesh, Muon(lr=0.1, form=form), parameters, gradient, timed=True)
        for form in ("owner", "gather")
    )
    assert gather.flops == 4 * owner.flops > 0


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("form", ["owner", "gather"])
def test_the_exact_kernel_takes_the_polar_factor(driver: Driver, mesh: MeshShape, form: str) -> None:
    rule = Muon(lr=0.1, weight_decay=0.1, kernel="svd", form=form, scale="rms", mu=0.8)

    def judge(parameter: Parameter, grads: list[torch.Tensor]) -> torch.Tensor:
        x, scale = first_value(parameter), update_scale("rms", *parameter.shape, 1)
        for direction in references_muon.directions(grads, 0.8, ema=True, nesterov=True):
            x = (1 - 0.1 * 0.1) * x - 0.1 * scale * references_muon.polar(direction)
        return x

    agrees(judge, driver, mesh, rule, PARAMETERS, steps=3)


def test_replicated_is_gather_without_shards() -> None:
    mesh, gradient = MeshShape(4, 1), random_gradient(PARAMETERS)
    replicated, gather = (
        train(Coroutines(), mesh, Muon(lr=0.1, form=form), PARAMETERS, gradient, timed=True)
        for form in ("replicated", "gather")
    )
    for parameter in PARAMETERS:
        got, wanted = (o.results[3].parameters[parameter.name] for o in (replicated, gather))
        assert torch.equal(got, wanted)
    assert not [t for t in replicated.transfers if t.purpose == "optimizer"]
    assert replicated.flops == gather.flops > 0
    with pytest.raises(InputError, match=r"replicated .*2 shards.*form: gather"):
        stacks(Muon(lr=0.1, form="replicated"), PARAMETERS, MeshShape(2, 2))


@pytest.mark.parametrize("driver", DRIVERS, ids=lambda d: d.name)
@pytest.mark.parametrize("workers", [1, 4])
def test_owners_can_send_parameters_in_place_of_updates(driver: Driver, workers: int) -> None:
    mesh, gradient = MeshShape(workers, 1), random_gradient(PARAMETERS)
    params, updates = (
        train(driver, mesh, Muon(lr=0.1, weight_decay=0.1, form="owner", returns=returns), PARAMETERS, gradient)
        for returns in ("params", "updates")
    )
    for trained in params.results:
        for parameter in PARAMETERS:
            got, wanted = (r.parameters[parameter.name] for r in (trained, updates.results[0]))
            torch.testing.assert_close(got, wanted, rtol=0, atol=1e-12)
    sent = params.sent(params=4, factors=2)
    assert sent == 2 * updates.sent(params=4, factors=2)
    assert (sent > 0) == (workers > 1)
    assert {t.wire for t in params.transfers if t.purpose == "optimizer"} <= {"params"}


def test_settings_that_contradict_each_other_are_refused() -> None:
    with pytest.raises(ValidationError, match=r"ns_steps=3 .*kernel=newton_schulz"):
        Muon(lr=0.1, kernel="svd", ns_steps=3)
    with pytest.raises(ValidationError, match="expected form=owner"):
        Muon(lr=0.1, form="gather", returns="params")
    with pytest.raises(InputError, match=r"returns params .*optimizer\.returns: updates"):
        stacks(Muon(lr=0.1, returns="params"), PARAMETERS, MeshShape(1, 2))
