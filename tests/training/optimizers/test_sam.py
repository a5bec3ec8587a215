"""SAM against pytorch_optimizer, its costs, and where it is rejected."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import pytorch_optimizer
import torch
from torch import nn

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.parallelism.replica import Replica
from simdist.errors import InputError
from simdist.optim import RuleOptimizer
from simdist.optimizers import SAM, SGD, Muon
from tests.engines.test_checkpoint_state import resumes_to_the_same_bits
from tests.engines.test_checkpoint_state import scenario as checkpoint_scenario
from tests.engines.test_dry_run import check as check_plan
from tests.training.optimizers.teacher_runs import (
    STEPS,
    assert_same,
    make_problem,
    make_scenario,
    on_every_mesh,
    run,
    run_params,
)
from tests.training.parallelism.test_resharding import ROUTES, assert_unbroken

BASE = {"name": "sgd", "momentum": 0.9}
SETTINGS = {"name": "sam", "lr": 0.1, "radius": 0.5, "base": BASE}
HSDP = {"replicas": 2, "shards": 2}


def assert_matches_reference(got, base=torch.optim.SGD, **settings):
    params, gradients = make_problem()
    optimizer = pytorch_optimizer.SAM(list(params.values()), base, rho=0.5, lr=0.1, **settings)
    for step in range(STEPS):
        for half in (optimizer.first_step, optimizer.second_step):
            for name, grad in gradients(params, step).items():
                params[name].grad = grad
            half(zero_grad=True)
    # pytorch_optimizer sums the squared norm in float32.
    assert_same(got, params, 1e-8)


@pytest.mark.slow
@pytest.mark.external
@on_every_mesh
def test_every_mesh_matches_pytorch_optimizer(mesh, engine):
    assert_matches_reference(run_params(SETTINGS, mesh, engine), momentum=0.9)


@pytest.mark.slow
def test_pipeline_stages_share_the_norm():
    assert_matches_reference(run_params(SETTINGS, {"stages": 2, "shards": 2}, schedule="pipeline"), momentum=0.9)


@pytest.mark.slow
def test_the_base_can_be_a_torch_class():
    assert_matches_reference(run_params({**SETTINGS, "base": "torch.optim:Adam"}, HSDP), torch.optim.Adam)


@pytest.mark.slow
@pytest.mark.parametrize("base", ["muon", {"name": "dog", "initial_distance": 1}], ids=["muon", "dog"])
def test_a_base_that_communicates_gives_the_unsharded_result(base):
    settings = {**SETTINGS, "base": base}
    assert_same(run_params(settings, HSDP, "stacked"), run_params(settings))


def test_local_steps_take_the_second_gradient():
    got = run_params(SETTINGS, {"shards": 2}, schedule={"name": "local_sgd", "every": 2})
    assert_matches_reference(got, momentum=0.9)


@pytest.mark.slow
@on_every_mesh
def test_passes_and_their_bytes_count_twice(mesh, engine):
    plain, twice = (run(make_scenario(settings, mesh, engine)) for settings in ({**BASE, "lr": 0.1}, SETTINGS))
    once, got = (Counter((op.purpose, op.axis, op.payload_bytes) for op in r.collectives) for r in (plain, twice))
    norm = Counter({("optimizer", "shards", 8): int("shards" in mesh)})
    assert got == once + once + norm
    flops = [sum(op.flops for op in r.computations if op.purpose != "optimizer") for r in (plain, twice)]
    assert flops[1] == 2 * flops[0] > 0


@pytest.mark.slow
def test_runs_resume_reshard_and_match_their_plan():
    resumes_to_the_same_bits(checkpoint_scenario(optimizer=SETTINGS))
    assert_unbroken(ROUTES["mixed"], optimizer=SETTINGS)
    check_plan(make_scenario(SETTINGS, HSDP))


def test_the_learning_rate_is_accepted_in_either_place_and_saved_in_one():
    scenario = make_scenario({"name": "sam", "radius": 0.5, "base": {**BASE, "lr": 0.1}})
    assert scenario.optimizer == make_scenario(SETTINGS).optimizer == SAM(radius=0.5, base=SGD(lr=0.1, momentum=0.9))
    changed = override(Scenario.from_dict(scenario.to_dict()), {"optimizer.lr": 0.2, "optimizer.base.nesterov": True})
    assert changed.optimizer.unwrap() == SGD(lr=0.2, momentum=0.9, nesterov=True)
    muon = Muon(lr=0.1, weight_decay=0.3, auxiliary={"lr": 0.2})
    assert SAM(base=muon).unwrap() == muon


def test_every_key_of_the_base_is_saved():
    saved = make_scenario({**SETTINGS, "base": "muon"}).to_dict()["optimizer"]["base"]
    assert saved.keys() == Muon.model_fields.keys() - {"lr", "weight_decay"}


@pytest.mark.parametrize(
    ("base", "changes", "expected"),
    [
        (BASE, {"name": "muon"}, {"name": "muon"}),
        (BASE, {"name": "sgd"}, BASE),
        (BASE, {"name": "muon", "auxiliary.name": "sgd"}, {"name": "muon", "auxiliary": "sgd"}),
        ("muon", {"auxiliary.name": "lion"}, {"name": "muon", "auxiliary": "lion"}),
        ({"name": "orth_dion", "rank": 2}, {"form": "momentum"}, {"name": "orth_dion", "rank": 2, "form": "momentum"}),
    ],
)
def test_an_override_in_the_base_selects_the_defaults_that_depend_on_it(base, changes, expected):
    changes = {f"optimizer.base.{key}": value for key, value in changes.items()}
    changed = override(make_scenario({**SETTINGS, "base": base}), changes)
    assert changed.optimizer == make_scenario({**SETTINGS, "base": expected}).optimizer


@pytest.mark.parametrize(
    ("base", "message"),
    [
        ({"name": "sgd", "lr": 0.3}, r"optimizer\.base\.lr: got 0\.3"),
        ({"name": "sgd", "momentum": 2}, r"optimizer\.base\.momentum: got 2"),
        ({"name": "sgd", "betas": 2}, r"optimizer\.base\.betas: "),
        ("adam", r"optimizer\.base\.name: .*'adam'"),
    ],
)
def test_errors_name_the_key_of_the_base(base, message):
    with pytest.raises(InputError, match=message):
        make_scenario({**SETTINGS, "base": base})


def test_it_is_rejected_where_there_is_no_loss():
    with pytest.raises(InputError, match="'sam'"):
        run_params({"name": "sgd", "lr": 0.1}, HSDP, schedule={"name": "diloco", "every": 2, "outer": SETTINGS})
    with pytest.raises(InputError, match="'sam'"):
        RuleOptimizer(nn.Linear(2, 2), SAM(lr=0.1))


@pytest.mark.parametrize("optimizer", [SETTINGS, {"name": "dog"}], ids=["sam", "dog"])
def test_a_frozen_stage_is_rejected_before_it_misses_the_norm(optimizer):
    scenario = make_scenario(optimizer, {"stages": 2}, schedule="pipeline")
    task = build_task(scenario)
    task.units = tuple(
        replace(unit, params=tuple(replace(p, trained=p.name == "bias") for p in unit.params)) for unit in task.units
    )
    job = build_job(scenario, task)
    with pytest.raises(InputError, match=r"mesh\.split_at: stage 0"):
        Replica(job.restrict_to_stage(0))
