"""Compare optimizers with pytorch_optimizer from PyPI. For ``torch.optim``, see ``test_elementwise.py``.

Both receive the same float64 gradients; ours also run on a sharded and replicated mesh. microsoft/dion is not on a
package index, so Dion, Dion2 and Dion3 are not compared here.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.extras.catalog.optimizers.signum import Signum
from simdist._src.training.optimizers import MeshShape, Rule
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.lion import Lion
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.sgd import SGD
from tests.training.optimizers.harness import (
    Cohort,
    Coroutines,
    Driver,
    Parameter,
    first_value,
    mean_gradient,
    random_gradient,
    train,
)

PARAMETERS = [
    Parameter("a", (10, 6)),
    Parameter("b", (5, 9)),
    Parameter("e", (9, 4), "embedding"),
    Parameter("v", (7,), "vector"),
]
STEPS = 12
PLACES: list[tuple[Driver, MeshShape]] = [(Coroutines(), MeshShape(1, 1)), (Cohort(), MeshShape(2, 4))]

Groups = list[dict[str, Any]]


def some_zero(name: str, step: int, worker: int) -> Tensor:
    """Gradients that are zero in some places in all steps: there signs and quotients show what they do."""
    value = random_gradient(PARAMETERS)(name, step, worker)
    return value * (random_gradient(PARAMETERS)(name, 99, 0) > -1)


@dataclass(frozen=True)
class Pair:
    """Our rule and, from groups of matrices and of all else, theirs; ``tolerance`` is in units of the parameters.

    Tolerances above rounding say how the two differ on purpose.
    """

    id: str
    ours: Rule
    theirs: Callable[[Any, Groups], torch.optim.Optimizer]
    tolerance: float = 1e-12


DECAY = 0.2
ADAMW = AdamW(lr=0.03, betas=(0.8, 0.9), eps=1e-9)

PYTORCH_OPTIMIZER = [
    Pair(
        "sgdw",
        SGD(lr=0.1, momentum=0.8, weight_decay=DECAY),
        lambda po, groups: po.SGDW(decaying(groups), lr=0.1, momentum=0.8),
    ),
    Pair(
        "sgdw nesterov",
        SGD(lr=0.1, momentum=0.8, nesterov=True, weight_decay=DECAY),
        lambda po, groups: po.SGDW(decaying(groups), lr=0.1, momentum=0.8, nesterov=True),
    ),
    Pair("lion", Lion(lr=0.1, weight_decay=DECAY), lambda po, groups: po.Lion(decaying(groups), lr=0.1)),
    Pair(
        "lion for language",
        Lion(lr=0.1, betas=(0.95, 0.98)),
        lambda po, groups: po.Lion(groups, lr=0.1, betas=(0.95, 0.98)),
    ),
    Pair("signum", Signum(lr=0.1, weight_decay=DECAY), lambda po, groups: po.SignSGD(decaying(groups), lr=0.1)),
    Pair("signsgd", Signum(lr=0.1, momentum=0.0), lambda po, groups: po.SignSGD(groups, lr=0.1, momentum=0.0)),
    # theirs takes the larger of the norm and 1e-7, ours (as Jordan's) their sum
    Pair(
        "muon",
        Muon(lr=0.1, weight_decay=DECAY, auxiliary=ADAMW),
        lambda po, groups: po.Muon(muon_groups(groups), lr=0.1, **AUXILIARY),
        1e-6,
    ),
    Pair(
        "moonlight's muon",
        Muon(lr=0.1, mu=0.8, nesterov=False, ns_steps=4, scale="rms", weight_decay=DECAY, auxiliary=ADAMW),
        lambda po, groups: po.Muon(
            muon_groups(groups), lr=0.1, momentum=0.8, nesterov=False, ns_steps=4, use_adjusted_lr=True, **AUXILIARY
        ),
        1e-6,
    ),
    Pair(
        "normuon",
        NorMuon(lr=0.1, weight_decay=DECAY, auxiliary=ADAMW),
        lambda po, groups: po.NorMuon(muon_groups(groups), lr=0.1, eps=1e-8, **AUXILIARY),
        1e-6,
    ),
    Pair(
        "normuon of the paper",
        NorMuon(
            lr=0.1,
            nesterov=False,
            scale="rms",
            variant="paper",
            weight_decay=DECAY,
            auxiliary=ADAMW,
        ),
        lambda po, groups: po.NorMuon(
            muon_groups(groups), lr=0.1, eps=1e-8, nesterov=False, update_scale="match_rms", **AUXILIARY
        ),
        1e-6,
    ),
]

AUXILIARY: dict[str, Any] = {"adamw_lr": ADAMW.lr, "adamw_betas": ADAMW.betas, "adamw_eps": ADAMW.eps}


def decaying(groups: Groups) -> Groups:
    """Weight decay for the group of matrices, none for the other."""
    return [{**group, "weight_decay": decay} for group, decay in zip(groups, (DECAY, 0.0), strict=True)]


def muon_groups(groups: Groups) -> Groups:
    """As :func:`decaying`, with Muon for the matrices and AdamW for the others."""
    return [{**group, "use_muon": muon} for group, muon in zip(decaying(groups), (True, False), strict=True)]


def compare(pair: Pair, package: Any, driver: Driver, mesh: MeshShape) -> None:
    values = {parameter.name: torch.nn.Parameter(first_value(parameter)) for parameter in PARAMETERS}
    groups: Groups = [
        {"params": [values[parameter.name] for parameter in PARAMETERS if (parameter.role == "matrix") == matrices]}
        for matrices in (True, False)
    ]
    optimizer = pair.theirs(package, groups)
    joint = mean_gradient(some_zero, mesh)
    for step in range(STEPS):
        for name, value in values.items():
            value.grad = joint(name, step)
        optimizer.step()
    for trained in train(driver, mesh, pair.ours, PARAMETERS, some_zero, steps=STEPS).results:
        for parameter in PARAMETERS:
            got, expected = trained.parameters[parameter.name], values[parameter.name].detach()
            torch.testing.assert_close(got, expected, rtol=0, atol=pair.tolerance)
            assert (got - first_value(parameter)).norm() > 0.1


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize(("driver", "mesh"), PLACES, ids=["alone", "HSDP"])
@pytest.mark.parametrize("pair", PYTORCH_OPTIMIZER, ids=lambda pair: pair.id)
def test_agrees_with_pytorch_optimizer(
    pair: Pair, driver: Driver, mesh: MeshShape, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = pytest.importorskip("pytorch_optimizer", reason="the package that is compared with is not installed")
    # theirs iterates in bfloat16 unless told otherwise, which would hide a wrong digit
    exact = partial(package.optimizer.utils.matrix.zero_power_via_newton_schulz_5, dtype=torch.float64)
    for module in ("base", "normuon"):
        monkeypatch.setattr(f"pytorch_optimizer.optimizer.muon.{module}.zero_power_via_newton_schulz_5", exact)
    compare(pair, package, driver, mesh)
