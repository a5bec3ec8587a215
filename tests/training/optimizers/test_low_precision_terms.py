"""Weight decay and slow averages survive in bfloat16, and a low-rank basis survives a sparse gradient."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import simdist
from simdist._src.extras.catalog.optimizers.adadion import AdaDionV2
from simdist._src.extras.catalog.optimizers.frugal import Frugal
from simdist._src.extras.catalog.optimizers.nadam import NAdam
from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.extras.catalog.optimizers.onebit_adam import OneBitAdam
from simdist._src.training.optimizers import MeshShape
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.worker.program.state_serialization import from_plain
from simdist.optim import RuleOptimizer
from tests.training.optimizers.catalogue import CASES
from tests.training.optimizers.harness import DRIVERS, Parameter, random_gradient, train

RULES = {case.rule.name: case.rule for case in reversed(CASES) if case.decoupled and not case.rule.has_modes}
RULES = {
    name: rule for name, rule in RULES.items() if simdist._src.base.settings.is_built_in(rule) and "torch" not in name
}


@pytest.mark.filterwarnings("ignore:lr. at 0.012, rounding")  # small steps leave many weights unchanged
@pytest.mark.parametrize("name", RULES)
def test_decay_and_update_are_rounded_once(name):
    start, grad = torch.randn(2, 48, 32, generator=torch.Generator().manual_seed(0)).bfloat16()

    def step(x):
        weight = nn.Parameter(x.clone())
        weight.grad = grad
        RuleOptimizer([("w", weight)], RULES[name].model_copy(update={"lr": 0.012, "weight_decay": 0.1})).step()
        return weight.detach()

    update = step(torch.zeros_like(start)).double()
    once, twice = ((x + update).bfloat16() for x in (start.double() * 0.9988, (start * 0.9988).double()))
    # The update from zero has a rounding error of its own.
    assert (step(start) != once).sum() < 0.5 * (twice != once).sum()


@pytest.mark.parametrize("rule", [AdamW, NAdam, Frugal, OneBitAdam, NorMuon], ids=lambda rule: rule.__name__)
def test_a_slow_average_of_squares_decays(rule):
    settings = {"beta2": 0.999, "mu": 0.0} if rule is NorMuon else {"betas": (0.0, 0.999)}
    settings |= {"warmup_steps": 2} if rule is OneBitAdam else {}
    weight = nn.Parameter(torch.zeros(8, 8, dtype=torch.bfloat16))
    optimizer = RuleOptimizer([("w", weight)], rule(lr=0.1, **settings))
    sums = []
    for grad in (torch.ones, torch.zeros):
        weight.grad = grad(8, 8, dtype=torch.bfloat16)
        optimizer.step()
        sums += [float(x.sum()) for key, x in optimizer.state[weight].items() if "square" in key]
    assert sums[1] / sums[0] == pytest.approx(0.999, abs=1e-5)


def test_an_average_that_was_saved_in_bfloat16_loads():
    assert from_plain(torch.zeros(1), torch.ones(1, dtype=torch.bfloat16)).dtype == torch.float32


TEACHER = {"name": "teacher", "rows": 48, "columns": 32, "matrices": 1}
LOCAL = {"mesh": {"replicas": 2}, "optimizer": {"name": "adamw", "lr": 0.01}}
SETTINGS = {
    "ema": {**LOCAL, "evaluation": {"ema": 0.999}},
    "swa": {**LOCAL, "evaluation": {"swa": {"start": 2}}},
    "dog": {"optimizer": {"name": "dog", "initial_distance": 0.1, "averaging": 8}},
    "mt_dao": {**LOCAL, "schedule": {"name": "mt_dao", "every": 2}},
    "savic": {**LOCAL, "schedule": {"name": "savic", "every": 2}},
    "outer": {
        **LOCAL,
        "schedule": {"name": "diloco", "every": 2, "outer": {"name": "sgd", "lr": 0.7, "weight_decay": 0.002}},
    },
    "owners": {
        "mesh": {"replicas": 2},
        "optimizer": {"name": "muon", "lr": 0.012, "weight_decay": 0.1, "returns": "params"},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("key", SETTINGS)
def test_a_bfloat16_run_moves_its_model_as_far_as_a_float32_run(key, tmp_path):
    norms = []
    for dtype in ("float32", "bfloat16"):
        scenario = simdist.Scenario.from_dict({"steps": 30, "dtype": dtype, "workload": TEACHER, **SETTINGS[key]})
        weights = simdist.run(scenario, tmp_path / dtype, progress=False).parameters
        assert {x.dtype for x in weights.values()} == {getattr(torch, dtype)}
        norms.append(float(weights["matrices.0"].float().norm()))
    assert norms[1] == pytest.approx(norms[0], rel=0.02)


LOW_RANK = {case.id: case.rule for case in CASES if isinstance(case.rule, LowRankOptimizer)}
LOW_RANK = {key: rule for key, rule in LOW_RANK.items() if not rule.adapts_costs or key == rule.name}
LOW_RANK["adadion_v2"] = AdaDionV2(lr=0.1, rank=2, rank_min=2, rank_max=2, rank_multiple=1)


@pytest.mark.parametrize("key", LOW_RANK)
def test_the_rank_returns_after_a_sparse_gradient(key):
    weight = Parameter("w", (10, 7))
    dense = random_gradient([weight])

    def sparse_first(name, step, worker):
        return dense(name, step, worker) if step else torch.eye(10, 1).double() * torch.eye(1, 7)

    def count_directions(gradient):
        last, previous = (
            train(DRIVERS[0], MeshShape(1, 1), LOW_RANK[key], [weight], gradient, steps) for steps in (3, 2)
        )
        return int(
            torch.linalg.matrix_rank(last.results[0].parameters["w"] - previous.results[0].parameters["w"], atol=1e-6)
        )

    assert count_directions(sparse_first) >= min(2, count_directions(dense))
