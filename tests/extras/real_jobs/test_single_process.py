"""The torch optimizers follow the conventions of ``torch.optim``, without ``torch.distributed``."""

import copy
from typing import ClassVar

import pytest
import torch
from torch import nn

from simdist import optimizers as rules
from simdist.errors import InputError
from simdist.optim import OrthDion, RuleOptimizer
from simdist.program import MeshShape
from tests.extras.real_jobs.cases import PARAMETERS, SETTINGS, Net, compute_loss, is_used_rarely, train
from tests.training.optimizers import harness
from tests.training.optimizers.catalogue import CASES


def list_roles(optimizer):
    return {name: group["role"] for group in optimizer.param_groups for name in group["param_names"]}


@pytest.mark.slow(quick=6)
@pytest.mark.cover(22)
@pytest.mark.parametrize("case", [case for case in CASES if not case.rule.has_modes], ids=lambda case: case.id)
def test_every_rule_matches_the_lockstep_driver_across_a_resume(case):
    parameters = [harness.Parameter(*parameter) for parameter in PARAMETERS]
    gradient = harness.random_gradient(parameters)
    params = {p.name: nn.Parameter(harness.first_value(p)) for p in parameters}
    optimizer = RuleOptimizer(params.items(), case.rule)
    for step in range(4):
        if step == 2:
            state, optimizer = copy.deepcopy(optimizer.state_dict()), RuleOptimizer(params.items(), case.rule)
            optimizer.load_state_dict(state)
        for name, param in params.items():
            param.grad = gradient(name, step, 0)
        optimizer.step()
    expected = harness.train(harness.Coroutines(), MeshShape(1, 1), case.rule, parameters, gradient, 4)
    torch.testing.assert_close(params, expected.results[0].parameters, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.external
def test_auxiliary_groups_match_torch_adamw_with_a_scheduler_and_missing_gradients():
    def run(make):
        model = Net()
        model.optional.weight.requires_grad_(False)
        rest = [param for name, param in model.named_parameters() if not name.startswith("head")]
        optimizer = make({"params": rest, "lr": 0.03, "weight_decay": 0.2}, {"params": model.head.parameters()})
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        for step in range(4):
            result = train(model, optimizer, range(4), [step], is_used_rarely)
            scheduler.step()
            model.optional.weight.requires_grad_()
        return result

    def make_ours(rest, head):
        groups = [rest | {"role": "vector", "betas": (0.5, 0.6)}, head | {"role": "head"}]
        return OrthDion(groups, lr=1.0, rank=1, auxiliary={"lr": 0.01})

    def make_theirs(rest, head):
        return torch.optim.AdamW([rest | {"betas": (0.5, 0.6)}, head], 0.01, (0.9, 0.95), weight_decay=0)

    torch.testing.assert_close(run(make_ours), run(make_theirs), rtol=0, atol=1e-12)


def test_matrix_without_a_gradient_keeps_its_value_and_state():
    model = Net()
    optimizer = OrthDion(model, **SETTINGS)
    train(model, optimizer, [0], [0])
    weights = model.optional.weight, model.hidden.weight
    before = [(w.detach().clone(), optimizer.state[w]["buffer"].clone()) for w in weights]
    train(model, optimizer, [0], [1], is_used_rarely)
    same = [(w.equal(x), optimizer.state[w]["buffer"].equal(r)) for w, (x, r) in zip(weights, before, strict=True)]
    assert same == [(True, True), (False, False)]


def test_closure_runs_with_gradients_and_group_settings_apply():
    model = Net()
    weight = model.hidden.weight
    optimizer = OrthDion([model.optional.weight], lr=1.0, rank=1)
    optimizer.add_param_group({"params": weight, "rank": 3})
    optimizer.param_groups[1]["lr"] = torch.tensor(0.25)
    before, expected = weight.detach().clone(), compute_loss(model, 0, 0)

    def closure():
        loss = compute_loss(model, 0, 0)
        loss.backward()
        return loss

    assert optimizer.step(closure) == expected
    assert torch.linalg.svdvals(weight.detach() - before).tolist() == pytest.approx([0.25] * 3 + [0] * 6)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:lr")  # bfloat16 rounds these updates away
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_resume_is_exact_and_keeps_the_dtypes_of_the_state(dtype):
    model = Net().to(dtype)
    optimizer = OrthDion(model, **SETTINGS)
    train(model, optimizer, [0], range(2), is_used_rarely)
    optimizer.param_groups[0]["lr"] = 0.003
    other = copy.deepcopy(model)
    resumed = OrthDion(other, **SETTINGS)
    resumed.load_state_dict(optimizer.state_dict())
    torch.testing.assert_close(train(other, resumed, [0]), train(model, optimizer, [0]), rtol=0, atol=0)
    torch.testing.assert_close(resumed.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)


def test_state_with_another_rank_is_rejected():
    state = OrthDion(Net(), lr=1, rank=2).state_dict()
    with pytest.raises(InputError, match="'basis'"):
        OrthDion(Net(), lr=1, rank=3).load_state_dict(state)


@pytest.mark.slow
def test_roles_follow_layer_types_patterns_and_ties():
    roles = list_roles(OrthDion(Net(), **SETTINGS))
    assert {name: role for name, role in roles.items() if role != "vector"} == {
        **dict.fromkeys(["conv.weight", "optional.weight", "hidden.weight"], "matrix"),
        "experts": "stacked",
        "embed.weight": "embedding",
        "head.weight": "head",
    }
    tied = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4, bias=False), nn.Linear(4, 5, bias=False))
    tied[2].weight = tied[0].weight
    assert list_roles(OrthDion(tied, lr=1, rank=1)) == {"0.weight": "embedding", "1.weight": "matrix"}


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"rank": None}, "rank_fraction"),
        ({"rank": 10}, "'conv.weight'"),
        ({"rnak": 2}, "'rnak'"),
        ({"lr": -1}, "lr"),
        ({"roles": {"nothing": "head"}}, "'nothing'"),
        ({"roles": {"head.*": "tail"}}, "'tail'"),
        ({"roles": {"head.bias": "matrix"}}, "'head.bias'"),
        ({"replicas": "world"}, "str"),
        ({"factor_dtype": torch.int8}, "torch.int8"),
    ],
)
def test_invalid_arguments_are_named(options, named):
    with pytest.raises(InputError, match=named):
        OrthDion(Net(), **SETTINGS | options)


def test_rule_must_be_an_instance():
    with pytest.raises(InputError, match="Muon"):
        RuleOptimizer(Net(), rules.Muon)


class CoupledSGD(rules.SGD):
    couples_stacks: ClassVar[bool] = True

    async def prepare_step(self, inputs, worker):
        raise AssertionError("the error is out of date")


class ClosureSGD(CoupledSGD):
    couples_stacks: ClassVar[bool] = False
    needs_closure: ClassVar[bool] = True


@pytest.mark.parametrize(
    ("rule", "method"),
    [
        (CoupledSGD(lr=0.1), "prepare_step"),
        (ClosureSGD(lr=0.1), "prepare_with_closure"),
        (rules.Muon(lr=0.1, auxiliary=CoupledSGD(lr=0.1)), "prepare_step"),
    ],
)
def test_rule_whose_preparation_would_be_skipped_is_rejected(rule, method):
    with pytest.raises(InputError, match=f"got sgd, .*{method}"):
        RuleOptimizer(Net(), rule, roles=SETTINGS["roles"])
