"""Signum and signSGD: a dense reference and the sign of zero."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from simdist._src.extras.catalog.optimizers.signum import Signum
from simdist._src.training.optimizers import MeshShape
from tests.training.optimizers import references_others
from tests.training.optimizers.harness import (
    Cohort,
    Driver,
    Parameter,
    agrees,
    everywhere,
    first_value,
    random_gradient,
    train,
)

PARAMETERS = [Parameter("a", (10, 7)), Parameter("b", (10, 7)), Parameter("v", (7,), "vector")]


def sparse(name: str, step: int, worker: int) -> torch.Tensor:
    """Gradients of which many numbers are zero on all workers and in all steps."""
    value = random_gradient(PARAMETERS)(name, step, worker)
    return value * (random_gradient(PARAMETERS)(name, 99, 0) > 0)


@pytest.mark.slow
@pytest.mark.cover("pairs")
@everywhere
@pytest.mark.parametrize("sign_of_zero", [0, 1])
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_agrees_with_the_dense_judge(driver: Driver, mesh: MeshShape, sign_of_zero: int, momentum: float) -> None:
    rule = Signum.model_validate({"lr": 0.1, "momentum": momentum, "weight_decay": 0.5, "sign_of_zero": sign_of_zero})
    outcome = agrees(
        lambda p, grads: references_others.signum(
            first_value(p),
            grads,
            lr=0.1,
            weight_decay=0.5 * (p.role == "matrix"),
            beta=momentum,
            sign_of_zero=float(sign_of_zero),
        ),
        *(driver, mesh, rule, PARAMETERS, sparse),
        tolerance=1e-12,
    )
    assert outcome.sent(factors=4) == 0


def test_zeros_of_padding_stay_where_they_are() -> None:
    """A sign of one for zeros would move the missing rows of the last shards."""
    outcome = train(Cohort(), MeshShape(2, 4), Signum(lr=0.1, sign_of_zero=1), PARAMETERS, sparse)
    (trained,) = outcome.results
    for x, assignment in zip(trained.shards, trained.assignments, strict=True):
        stack, real_rows = assignment.stack, 0
        for shard in range(4):
            real = min(stack.rows, max(0, stack.shape[0] - shard * stack.rows))
            real_rows += real
            beyond = x[:, shard, :, real:]
            assert not beyond.any()
        assert real_rows == stack.shape[0] < 4 * stack.rows


@pytest.mark.parametrize("wrong", [{"sign_of_zero": -1}, {"sign_of_zero": 0.5}, {"momentum": 1.0}])
def test_useless_settings_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=rf"(?s){next(iter(wrong))}.*(number|0, 1)"):
        Signum(lr=0.1, **wrong)
