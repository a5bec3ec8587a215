"""Steps overwrite their state without changing gradients or saved states, and notice when rounding undoes them."""

import copy
import random
import warnings

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from simdist import optimizers as rules
from simdist._src.training.optimizers import adamw
from simdist.optim import OrthDion, RuleOptimizer
from tests.extras.real_jobs.cases import SETTINGS, Net, compute_loss, train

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


@pytest.mark.slow
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_updates_equal_those_of_a_subclass_that_steps_on_copies(options):
    results = []
    for rule, auxiliary in ((rules.OrthDion, rules.AdamW), (StackedOrthDion, StackedAdamW)):
        model = Net()
        model.conv.weight.data = model.conv.weight.data.mT.contiguous().mT
        chosen = rule(lr=0.05, rank=2, auxiliary=auxiliary(lr=0.01), **options)
        results.append(train(model, RuleOptimizer(model, chosen, roles=SETTINGS["roles"]), [0]))
    torch.testing.assert_close(*results, rtol=0, atol=1e-12)


@pytest.mark.slow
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


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("fused_devices", [(), ("cpu",)], ids=["plain", "fused"])
def test_adamw_matches_torch_with_skipped_steps_experts_and_strided_weights(monkeypatch, fused_devices, seed):
    monkeypatch.setattr(adamw, "_FUSED_DEVICES", fused_devices)
    draw = random.Random(seed)
    settings = {
        "lr": draw.uniform(0.01, 0.1),
        "betas": (draw.random(), draw.random()),
        "eps": 10 ** -draw.uniform(1, 8),
    }
    settings["weight_decay"] = draw.random()
    torch.manual_seed(seed)
    values = [torch.randn(shape, dtype=torch.float64) for shape in [(4, 3)] * 3 + [(2, 4, 3)] * 2 + [(5, 2)] * 2]
    values[-1] = values[-1].mT.contiguous().mT
    ours, theirs = ([torch.nn.Parameter(x.clone()) for x in values] for _ in range(2))
    optimizers = RuleOptimizer(ours, rules.AdamW(**settings)), torch.optim.AdamW(theirs, **settings)
    for step in range(4):
        for index, (own, other) in enumerate(zip(ours, theirs, strict=True)):
            own.grad = other.grad = None if step == 1 and index in (1, 4, 5) else torch.randn_like(own)
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-12)


class OperatorLog(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.names.append(function.overloadpacket.__name__)
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize("rule", [rules.OrthDion(lr=0.1, rank=3), rules.Dion(lr=0.1, rank=3), rules.Muon(lr=0.1)])
def test_an_ordinary_step_reads_no_value_and_has_no_looped_factorization(rule):
    weights = [torch.nn.Parameter(torch.randn(12, 8)) for _ in range(3)]
    optimizer = RuleOptimizer(weights, rule)
    for _ in range(3):
        for weight in weights:
            weight.grad = torch.randn_like(weight)
        with OperatorLog() as log:
            optimizer.step()
    assert "baddbmm" in log.names
    assert not {"_local_scalar_dense", "nonzero", "randn", "linalg_qr", "_linalg_svd"} & set(log.names)
