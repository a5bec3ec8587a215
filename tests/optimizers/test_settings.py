"""Optimizer settings that select or depend on other settings."""

import pytest

from simdist.optimizers import AdamW, Muon
from simdist.optimizers.config import OPTIMIZER


@pytest.mark.parametrize(
    ("name", "auxiliary"),
    [("muon", "lion"), ("grouped_adamw", "lion"), ("frugal", "sgd"), ("torch.optim:SGD", "sgd")],
)
def test_an_unsupported_auxiliary_optimizer_warns(name, auxiliary):
    with pytest.warns(UserWarning, match=f"'{auxiliary}'.*AdamW"):
        rule = OPTIMIZER.instantiate({"name": name, "lr": 0.1, "auxiliary": {"name": auxiliary, "lr": 0.1}})
    assert type(rule.auxiliary) is AdamW


@pytest.mark.parametrize("name", ["grouped_adamw", "adadion_v3"])
def test_a_stored_adamw_under_the_name_of_sgd_stays_adamw(name):
    stored = AdamW(lr=0.1).model_dump() | {"name": "sgd"}
    with pytest.warns(UserWarning, match="'sgd'.*AdamW"):
        rule = OPTIMIZER.instantiate({"name": name, "lr": 0.1, "auxiliary": stored})
    assert type(rule.auxiliary) is AdamW


def test_supported_auxiliary_optimizers_do_not_warn():
    class Own(AdamW):
        name: str = "own"

    for auxiliary in ({"name": "sgd", "lr": 0.1}, {"name": "adamw"}, Own(lr=0.1)):
        Muon(lr=0.1, auxiliary=auxiliary)


@pytest.mark.parametrize(
    ("given", "dtype"),
    [
        ({}, "bfloat16"),
        ({"kernel": "newton_schulz"}, "bfloat16"),
        ({"kernel": "newton_schulz", "ns_dtype": "same"}, None),
        ({"kernel": "svd"}, None),
        ({"kernel"}, None),
    ],
)
def test_a_plan_iterates_in_bfloat16_unless_told_otherwise(given, dtype):
    assert Muon.to_plan(given).get("ns_dtype") == dtype
