"""What scripts do to a torch optimizer after creating it takes effect, warns that it has none, or raises."""

import copy
import io
import pickle
from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CyclicLR, OneCycleLR

from simdist import optimizers as rules
from simdist._src.training.optimizers.torch_bridge.adapter import wrap_torch_optimizer
from simdist.errors import InputError
from simdist.optim import OrthDion, RuleOptimizer
from tests.extras.real_jobs.cases import SETTINGS, Net, train
from tests.training.optimizers.catalogue import CASES

#: Not every rule supports stacks.
ROLES = {"experts": "vector"}


def make_pair(steps=2, rule=None, **settings):
    model = Net()
    optimizer = OrthDion(model, **SETTINGS | settings) if rule is None else RuleOptimizer(model, rule, roles=ROLES)
    train(model, optimizer, [0], range(steps))
    return model, optimizer


def assert_train_alike(first, second, tolerance=0):
    torch.testing.assert_close(train(*first, [1], range(2)), train(*second, [1], range(2)), rtol=0, atol=tolerance)


def replace_weight(model, optimizer, moves_state=False):
    old, model.hidden.weight = model.hidden.weight, nn.Parameter(model.hidden.weight.detach().clone())
    for group in optimizer.param_groups:
        group["params"] = [model.hidden.weight if param is old else param for param in group["params"]]
    if moves_state:
        optimizer.state[model.hidden.weight] = optimizer.state.pop(old)


def pause_group(model, optimizer):
    group = optimizer.param_groups.pop(0)
    train(model, optimizer, [0], [0])
    optimizer.add_param_group(group)


def flatten_groups(model, optimizer):
    for group in optimizer.param_groups:
        group["params"] = [nn.Parameter(nn.utils.parameters_to_vector(group["params"]))]


def save_and_load(value):
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return torch.load(io.BytesIO(buffer.getvalue()), weights_only=False)


def set_keys(index=0, **keys):
    return lambda model, optimizer: optimizer.param_groups[index].update(keys)


EDITS = {
    "clear": lambda m, o: o.state.clear(),
    "assign state": lambda m, o: setattr(o, "state", defaultdict(dict)),
    "setstate": lambda m, o: o.__setstate__({"state": defaultdict(dict)}),
    "load no state": lambda m, o: o.load_state_dict(o.state_dict() | {"state": {}}),
    "delete entry": lambda m, o: o.state.pop(m.hidden.weight),
    "clear entry": lambda m, o: o.state[m.optional.weight].clear(),
    "scale in place": lambda m, o: [x.mul_(2) for x in o.state[m.hidden.weight].values()],
    "replace tensors": lambda m, o: [s.update({key: 2 * x for key, x in s.items()}) for s in o.state.values()],
    "assign step": lambda m, o: o.state[m.hidden.weight].update(step=torch.tensor(7.0)),
    "replace parameter": replace_weight,
    "replace parameter with state": lambda m, o: replace_weight(m, o, moves_state=True),
    "assign data": lambda m, o: setattr(m.hidden.weight, "data", m.hidden.weight.data / 2),
    "freeze": lambda m, o: m.hidden.requires_grad_(False),
    "remove group": lambda m, o: o.param_groups.pop(0),
    "pause group": pause_group,
    "reverse groups": lambda m, o: o.param_groups.reverse(),
    "move parameter": lambda m, o: o.param_groups[1]["params"].append(o.param_groups[0]["params"].pop()),
    "append group": lambda m, o: o.param_groups.append({**o.param_groups[0], "params": [m.head.weight]}),
    "settings": set_keys(betas=(0.0, 0.5), eps=0.1, weight_decay=0.3, maximize=True, foreach=False, label="mine"),
    "read setting": lambda m, o: o.param_groups[0].update(eps=o.param_groups[0]["eps"] * 1e6),
    "one cycle": lambda m, o: OneCycleLR(o, 0.1, total_steps=10),
    "cyclic": lambda m, o: CyclicLR(o, 0.01, 0.1, max_momentum=0.85),
}


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize("edit", EDITS)
def test_edit_has_the_same_effect_as_in_torch_adamw(edit):
    def run(make):
        model = Net()
        weights, biases = [model.optional.weight, model.hidden.weight], [model.hidden.bias]
        optimizer = make([{"params": weights}, {"params": biases, "lr": 0.03}])
        train(model, optimizer, [0], range(2))
        EDITS[edit](model, optimizer)
        return model, optimizer

    ours = run(lambda groups: RuleOptimizer(groups, rules.AdamW(lr=0.01)))
    assert_train_alike(ours, run(lambda groups: torch.optim.AdamW(groups, 0.01, (0.9, 0.95), weight_decay=0)), 1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x)), save_and_load])
def test_copy_trains_like_the_original_and_follows_edits(duplicate):
    original = make_pair()
    torch.optim.lr_scheduler.StepLR(original[1], 1)
    pairs = original, duplicate(original)
    for model, optimizer in pairs:
        optimizer.state[model.hidden.weight]["buffer"].zero_()
    assert_train_alike(*pairs)


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize("case", [case for case in CASES if not case.rule.has_modes], ids=lambda case: case.id)
def test_every_rule_can_be_copied_and_reset(case):
    model, optimizer = make_pair(0, case.rule)
    model.hidden.weight.data.mul_(2)
    for _ in range(2):
        other = copy.deepcopy(model)
        assert_train_alike((model, optimizer), (other, RuleOptimizer(other, case.rule, roles=ROLES)))
        assert_train_alike((model, optimizer), copy.deepcopy((model, optimizer)))
        optimizer.state.clear()


@pytest.mark.parametrize("edit", [replace_weight, lambda m, o: m.float(), lambda m, o: m.bfloat16()])
def test_change_before_the_first_step_equals_a_new_optimizer(edit):
    model, optimizer = make_pair(0)
    optimizer.load_state_dict(optimizer.state_dict())
    edit(model, optimizer)
    other = copy.deepcopy(model)
    assert_train_alike((model, optimizer), (other, OrthDion(other, **SETTINGS)))
    assert optimizer.state.keys() == set(model.parameters())


@pytest.mark.slow
def test_state_follows_the_dtype_of_the_model():
    model, optimizer = make_pair()
    result = train(model.float(), optimizer, [1], [0])
    assert optimizer.state[model.hidden.weight]["buffer"].dtype == torch.float32
    torch.testing.assert_close(result, [x.float() for x in train(*make_pair(), [1], [0])])


@pytest.mark.parametrize(("rank", "side"), [(1, "columns"), (4, "columns"), (2, "rows")])
def test_new_rank_or_side_applies_and_keeps_the_residual(rank, side):
    model, optimizer = make_pair(weight_decay=0)
    weight = model.hidden.weight
    before, residual = weight.detach().clone(), optimizer.state[weight]["buffer"]
    optimizer.param_groups[0].update(rank=rank, left_side=side)
    assert optimizer.state_dict()["state"][2]["buffer"].equal(residual.mT if side == "rows" else residual)
    train(model, optimizer, [1], [0])
    assert torch.linalg.svdvals(weight.detach() - before).tolist() == pytest.approx([0.05] * rank + [0] * (9 - rank))


@pytest.mark.slow
@pytest.mark.parametrize("edit", [set_keys(rank=3), EDITS["delete entry"], EDITS["assign step"], EDITS["one cycle"]])
def test_resume_after_an_edit_is_exact(edit):
    model, optimizer = make_pair()
    edit(model, optimizer)
    other = copy.deepcopy(model)
    resumed = OrthDion(other, **SETTINGS)
    resumed.load_state_dict(optimizer.state_dict())
    assert_train_alike((model, optimizer), (other, resumed))
    torch.testing.assert_close(resumed.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)


@pytest.mark.slow
def test_step_counts_and_extra_keys_belong_to_one_parameter():
    model, optimizer = make_pair()
    optimizer.state[model.hidden.weight]["step"].zero_()
    optimizer.state[model.conv.weight]["mine"] = 5
    train(model, optimizer, [0], [0])
    optimizer.load_state_dict(optimizer.state_dict())
    states = [optimizer.state[layer.weight] for layer in (model.conv, model.optional, model.hidden)]
    assert [(state["step"], state.get("mine")) for state in states] == [(3, 5), (3, None), (1, None)]


@pytest.mark.parametrize(
    ("rule", "keys", "field"), [(None, {"role": "head"}, "square"), (rules.SGD(lr=0.1), {"momentum": 0.9}, "momentum")]
)
def test_edit_creates_the_state_that_it_needs(rule, keys, field):
    model, optimizer = make_pair(rule=rule)
    optimizer.param_groups[0].update(keys)
    train(model, optimizer, [0], [0])
    assert optimizer.state[model.hidden.weight][field].count_nonzero() == 81


@pytest.mark.slow
def test_steps_under_a_momentum_schedule_reuse_the_stacks():
    model, optimizer = make_pair(rule=rules.Muon(lr=0.1))
    scheduler, stacks = OneCycleLR(optimizer, 0.1, total_steps=10), optimizer._cache.stacks
    for step in range(3):
        train(model, optimizer, [0], [step])
        scheduler.step()
    assert optimizer._cache.stacks == stacks
    assert optimizer._cache.get_rule(stacks[0]).mu == pytest.approx(0.85)


def test_load_hooks_see_the_state():
    (model, optimizer), trained, seen = make_pair(0), make_pair()[1].state_dict(), []
    optimizer.register_load_state_dict_pre_hook(lambda _, state: state["wrapped"])
    optimizer.register_load_state_dict_post_hook(lambda o: seen.append(o.state[model.hidden.weight]["step"]))
    optimizer.load_state_dict({"wrapped": trained})
    assert seen == [2]


@pytest.mark.parametrize(
    ("edit", "named"),
    [
        (flatten_groups, "fully_shard"),
        (set_keys(rank=10), "rank 10"),
        (set_keys(role="tail"), "'tail'"),
        (set_keys(lr=None), "lr: got None"),
        (set_keys(weight_decay="high"), "weight_decay: got 'high'"),
        (lambda m, o: o.param_groups[0]["params"].append(m.head.weight), "'head.weight'"),
        (lambda m, o: o.param_groups.append({"params": list(nn.Linear(3, 3).parameters())}), "add_param_group"),
        (lambda m, o: o.state[m.hidden.weight].pop("basis"), "'basis'"),
        (lambda m, o: o.state[m.hidden.weight].update(step=None), "'step'"),
        (lambda m, o: o.state[m.hidden.bias].update(mean=torch.zeros(1)), "'mean'"),
        (lambda m, o: o.state.update({m.hidden.bias: {"step": 1, "exp_avg": torch.zeros(9)}}), "'mean'"),
        (lambda m, o: setattr(m.embed.weight, "data", m.embed.weight.data.repeat(2, 1)), "'embed.weight'"),
        (lambda m, o: m.load_state_dict(Net().state_dict(), assign=True), "'conv.weight'"),
    ],
)
def test_edit_that_cannot_apply_is_named_before_any_update(edit, named):
    model, optimizer = make_pair(1)
    edit(model, optimizer)
    before = copy.deepcopy(model.state_dict())
    with pytest.raises(InputError, match=named):
        train(model, optimizer, [0], [0])
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "named"),
    [
        (set_keys(betas=(0.5, 0.5)), "betas"),
        (set_keys(momentum=0.5), "momentum: got 0.5"),
        (set_keys(seed=1), "seed: got 1"),
        (set_keys(auxiliary={"lr": 1}), "auxiliary"),
        (set_keys(-1, amsgrad=True), "amsgrad"),
        (lambda m, o: o.state[m.hidden.bias].update(exp_avg=torch.ones(9)), "'exp_avg'"),
    ],
)
def test_edit_without_effect_warns_once(edit, named):
    pair = make_pair()
    edit(*pair)
    with pytest.warns(UserWarning, match=named) as caught:
        assert_train_alike(pair, make_pair())
    assert len(caught) == 1


@pytest.mark.slow
def test_momentum_of_all_groups_is_the_first_beta_of_adamw_and_leaves_orth_dion_alone():
    edited, expected = make_pair(), make_pair()
    for group in edited[1].param_groups:
        group["momentum"] = 0.5
    for group in expected[1].param_groups:
        if group["role"] not in ("matrix", "stacked"):
            group["betas"] = (0.5, group["betas"][1])
    assert_train_alike(edited, expected)


@pytest.mark.slow
def test_rejected_changes_lose_no_state():
    model, optimizer = make_pair()
    with pytest.raises(InputError, match="rank 2"):
        optimizer.add_param_group({"params": nn.Linear(1, 1).parameters()})
    optimizer.param_groups[0]["rank"] = 10
    with pytest.raises(InputError, match="rank 10"):
        optimizer.step()
    del optimizer.param_groups[0]["rank"]
    assert_train_alike((model, optimizer), make_pair())


def test_state_of_a_wrapped_torch_optimizer_cannot_be_divided():
    model, optimizer = make_pair(rule=wrap_torch_optimizer(torch.optim.RMSprop)(lr=0.01))
    del optimizer.state[model.hidden.weight]
    with pytest.raises(InputError, match=r"hidden\.weight"):
        optimizer.step()


def test_wrapped_torch_optimizer_maximizes():
    param = nn.Parameter(torch.zeros(2))
    param.grad = torch.ones(2)
    RuleOptimizer([{"params": [param], "maximize": True}], wrap_torch_optimizer(torch.optim.SGD)(lr=0.5)).step()
    assert param.tolist() == [0.5, 0.5]


def test_model_without_hidden_matrices_warns_once_unless_roles_are_explicit():
    model = nn.Linear(4, 4)
    model(torch.ones(4)).sum().backward()
    optimizer = OrthDion(model, lr=0.1, rank=1)
    with pytest.warns(UserWarning, match="roles="):
        optimizer.step()
    optimizer.step()
    optimizer = OrthDion(model, lr=0.1, rank=1, roles={"*": "vector"})
    optimizer.step()
    assert optimizer.state[model.weight]["step"] == 1
