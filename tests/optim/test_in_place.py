"""Steps overwrite their state without changing gradients or saved states, and notice when rounding undoes them."""

import copy
import warnings

import pytest
import torch

from simdist import optimizers as rules
from simdist.optim import OrthDion, RuleOptimizer
from tests.optim.cases import SETTINGS, Net, compute_loss, train

OPTIONS = [
    {"weight_decay": 0.1},
    {"left_side": "rows"},
    {"form": "momentum", "cleared": "own"},
    {"state_dtype": "bfloat16"},
]


class StackedAdamW(rules.AdamW):
    async def update(self, *arguments):
        return await super().update(*arguments)


class StackedOrthDion(rules.OrthDion):
    async def update(self, *arguments):
        return await super().update(*arguments)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_updates_equal_those_of_a_subclass_that_steps_on_copies(options):
    results = []
    for rule, auxiliary in ((rules.OrthDion, rules.AdamW), (StackedOrthDion, StackedAdamW)):
        model = Net()
        model.conv.weight.data = model.conv.weight.data.mT.contiguous().mT
        chosen = rule(lr=0.05, rank=2, auxiliary=auxiliary(lr=0.01), **options)
        results.append(train(model, RuleOptimizer(model, chosen, roles=SETTINGS["roles"]), [0]))
    torch.testing.assert_close(*results, rtol=0, atol=1e-12)


def test_a_step_overwrites_its_state_but_neither_gradients_nor_a_state_dict():
    model = Net()
    optimizer = OrthDion(model, **SETTINGS)
    train(model, optimizer, [0], [0])
    saved = optimizer.state_dict()["state"]
    grads = [param.grad for param in model.parameters()]
    expected = copy.deepcopy((saved, grads))
    addresses = []
    for _ in range(2):
        optimizer.step()
        entries = optimizer.state[model.hidden.weight]["buffer"], optimizer.state[model.embed.weight]["mean"]
        addresses.append([x.data_ptr() for x in entries])
    torch.testing.assert_close((saved, grads), expected, rtol=0, atol=0)
    assert addresses[0] == addresses[1]


@pytest.mark.parametrize(
    ("dtype", "lr", "warm_up", "count"),
    [
        (torch.bfloat16, 1e-5, 1, 1),
        (torch.bfloat16, 0.1, 1, 0),
        (torch.bfloat16, 0.1, 1e-4, 0),
        (torch.float32, 1e-5, 1, 0),
    ],
)
def test_updates_that_rounding_undoes_are_reported_once(dtype, lr, warm_up, count):
    model = Net().to(dtype)
    optimizer = OrthDion(model, **SETTINGS | {"lr": lr, "auxiliary": {"lr": 0.1}})
    torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warm_up)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(2):
            compute_loss(model, 0, step).backward()
            optimizer.step()
    assert sum("'matrix'" in str(one.message) for one in caught) == count
