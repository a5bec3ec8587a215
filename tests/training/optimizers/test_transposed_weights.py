"""A weight that is stored as inputs x outputs takes the transposed steps of its twin."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch

from simdist._src.extras.catalog.optimizers.dion2 import Dion2
from simdist._src.extras.catalog.optimizers.dion3 import Dion3
from simdist._src.extras.catalog.optimizers.frugal import Frugal
from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.training.optimizers.orth_dion import OrthDion
from tests.training.optimizers.catalogue import CASES
from tests.training.optimizers.harness import DRIVERS, Parameter, first_value, random_gradient, train

OUTPUTS, INPUTS = 10, 7
PLAIN = Parameter("w", (OUTPUTS, INPUTS))
ALONE, SHARDED = MeshShape(1, 1), MeshShape(2, 3)
#: One variant of each matrix optimizer, and the variants that treat rows and columns differently.
RULES = {case.rule.name: case.rule for case in reversed(CASES) if case.rule.by_matrix} | {
    "frugal": Frugal(lr=0.1, density=1.0),  # it draws stored columns
    "dion2 global": Dion2(lr=0.1, select_dim="rows", scope="global"),
    "dion3 global": Dion3(lr=0.1, scope="global"),
}


@dataclass(frozen=True)
class Transposed(Parameter):
    inputs_first: bool = True


def measure_change(rule, transposed, mesh=ALONE):
    """Return the outputs x inputs change of a weight in four steps, and the transfers."""
    weight = Transposed("w", (INPUTS, OUTPUTS)) if transposed else PLAIN

    def gradient(name, step, worker):
        x = random_gradient([PLAIN])(name, step, 0)
        return x.mT if transposed else x

    if "scale" in type(rule).model_fields:
        rule = rule.model_copy(update={"scale": "spectral"})
    outcome = train(DRIVERS[1], mesh, rule, [weight], gradient, steps=4)
    change = outcome.results[0].parameters["w"] - first_value(weight)
    return change.mT if transposed else change, outcome.transfers


@pytest.mark.parametrize("key", RULES)
def test_twins_train_alike(key):
    rule = twin = RULES[key]
    if isinstance(rule, LowRankOptimizer):  # its side names a stored dimension
        rule, twin = (rule.model_copy(update={"left_side": side}) for side in ("columns", "rows"))
    torch.testing.assert_close(measure_change(twin, True)[0], measure_change(rule, False)[0])


@pytest.mark.parametrize("key", ["muon", "normuon", "swan", "dion2 global", "dion3 global"])
def test_a_twin_whose_inputs_are_sharded_trains_alike(key):
    torch.testing.assert_close(measure_change(RULES[key], True, SHARDED)[0], measure_change(RULES[key], False)[0])


@pytest.mark.parametrize(
    "rule", [OrthDion(lr=0.1, rank=2), Dion2(lr=0.1), RULES["muon_bp"]], ids=lambda rule: rule.name
)
def test_steps_that_follow_the_shards_are_scaled_by_the_outputs(rule):
    stored = Parameter("w", (OUTPUTS, INPUTS))
    changes = [
        train(
            DRIVERS[1],
            MeshShape(1, 2),
            rule.model_copy(update={"scale": scale}),
            [weight],
            random_gradient([stored]),
            steps=1,
        )
        .results[0]
        .parameters["w"]
        - first_value(weight)
        for scale, weight in [("none", stored), ("spectral", Transposed("w", stored.shape))]
    ]
    torch.testing.assert_close(changes[1], changes[0] * (INPUTS / OUTPUTS) ** 0.5)


def test_normuon_sends_one_more_scalar_per_output():
    _, transfers = measure_change(NorMuon(lr=0.1), True, MeshShape(1, 3))
    assert [one.numbers for one in transfers if one.wire == "statistics"] == 4 * [OUTPUTS, 2]
