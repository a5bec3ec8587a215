"""Routing parameters by role and stacking them by shape."""

from __future__ import annotations

import pytest

from simdist._src.extras.catalog.optimizers.ada_orth_dion import AdaOrthDion
from simdist._src.extras.catalog.optimizers.adadion_v3 import AdaDionV3
from simdist._src.extras.catalog.optimizers.dion2 import Dion2
from simdist._src.extras.catalog.optimizers.dion3 import Dion3
from simdist._src.extras.catalog.optimizers.grouped_adamw import GroupedAdamW
from simdist._src.extras.catalog.optimizers.swan import SWAN
from simdist._src.training.optimizers import MeshShape, Rule, optimizers, stacks
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.dion import Dion
from simdist._src.training.optimizers.muon import Muon
from simdist._src.training.optimizers.orth_dion import OrthDion
from simdist._src.training.optimizers.sgd import SGD
from tests.training.optimizers.harness import DRIVERS, Parameter, random_gradient, train

MODEL = [
    Parameter("embed", (12, 8), "embedding"),
    Parameter("head", (12, 8), "head"),
    *[Parameter(f"square{i}", (8, 8)) for i in range(5)],
    Parameter("same shape as the head", (12, 8)),
    Parameter("gain", (8,), "vector"),
    Parameter("bias", (8,), "vector"),
]
SPECTRAL = [
    Muon(lr=0.1),
    SWAN(lr=0.1),
    Dion(lr=0.1, rank=2),
    OrthDion(lr=0.1, rank=2),
    Dion2(lr=0.1),
    Dion3(lr=0.1),
    AdaOrthDion(lr=0.1),
    AdaDionV3(lr=0.1, rank=2),
]


@pytest.mark.parametrize("rule", SPECTRAL, ids=lambda r: r.name)
def test_only_hidden_matrices_get_the_spectral_rule(rule: Rule) -> None:
    found = {
        a.stack.names: (a.rule.name, a.stack.count, a.stack.rows, a.stack.decay)
        for a in stacks(rule.model_copy(update={"weight_decay": 0.5}), MODEL, MeshShape(2, 4))
    }
    assert found == {
        ("embed", "head"): ("adamw", 2, 3, 0.0),
        tuple(f"square{i}" for i in range(5)): (rule.name, 8, 2, 0.5),
        ("same shape as the head",): (rule.name, 4, 3, 0.5),
        ("gain", "bias"): ("adamw", 2, 2, 0.0),
    }


def test_elementwise_rules_need_no_dummies_but_keep_decay_apart() -> None:
    found = {
        a.stack.names: (a.rule.name, a.stack.count, a.stack.decay)
        for a in stacks(AdamW(lr=0.1, weight_decay=0.5), MODEL, MeshShape(4, 1))
    }
    assert found == {
        ("embed", "head"): ("adamw", 2, 0.0),
        tuple(f"square{i}" for i in range(5)): ("adamw", 5, 0.5),
        ("same shape as the head",): ("adamw", 1, 0.5),
        ("gain", "bias"): ("adamw", 2, 0.0),
    }


def test_titles_tell_names_and_dummies() -> None:
    assert (
        stacks(Muon(lr=0.1, form="owner"), MODEL[2:5], MeshShape(4, 1))[0].stack.title
        == "square0+square1+square2+1 dummies"
    )
    assert stacks(SGD(lr=0.1), MODEL[2:4], MeshShape(4, 1))[0].stack.title == "square0+square1"


@pytest.mark.slow
@pytest.mark.cover(7)
@pytest.mark.parametrize("rule", SPECTRAL, ids=lambda r: r.name)
def test_the_auxiliary_rule_is_its_own(rule: Rule) -> None:
    """A whole model under a spectral rule: embeddings and vectors end exactly where plain AdamW brings them."""
    mesh, gradient = MeshShape(2, 2), random_gradient(MODEL)
    auxiliary = AdamW(lr=0.03, betas=(0.8, 0.9))
    mixed = rule.model_copy(update={"auxiliary": auxiliary})
    one, other = (train(DRIVERS[0], mesh, r, MODEL, gradient).results[0].parameters for r in (mixed, auxiliary))
    for parameter in MODEL:
        same = bool((one[parameter.name] == other[parameter.name]).all())
        assert same == (parameter.role != "matrix")


def test_registry_holds_every_rule_with_its_own_name_and_a_summary() -> None:
    assert {"sgd", "adamw", "muon", "dion", "orth_dion"} <= set(optimizers.names())
    for name, rule in optimizers.items():
        assert rule.model_fields["name"].default == name
        assert rule.__doc__


@pytest.mark.parametrize("rule", SPECTRAL, ids=lambda r: r.name)
def test_a_part_of_the_auxiliary_settings_leaves_the_rest_as_the_rule_has_it(rule: Rule) -> None:
    default = type(rule).model_fields["auxiliary"].default
    given = rule.model_dump(exclude={"auxiliary"}) | {"auxiliary": {"lr": 0.003}}
    assert type(rule).model_validate(given).auxiliary == default.model_copy(update={"lr": 0.003})


def test_two_groups_are_two_adamws() -> None:
    hidden, others = AdamW(lr=0.1, weight_decay=0.5), AdamW(lr=0.03, betas=(0.8, 0.9))
    rules = GroupedAdamW(lr=0.1, weight_decay=0.5, auxiliary=others), others, hidden
    gradient = random_gradient(MODEL)
    both, *each = (train(DRIVERS[0], MeshShape(2, 2), rule, MODEL, gradient).results[0].parameters for rule in rules)
    for parameter in MODEL:
        assert both[parameter.name].equal(each[parameter.role == "matrix"][parameter.name])
