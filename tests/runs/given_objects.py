"""A user file whose objects are built once. Each ``shared_NAME`` has a ``fresh_NAME`` that builds an equal module."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import PrivateAttr
from torch import nn
from torch.nn.utils import parametrizations
from torch.utils.data import TensorDataset

from simdist._src.models.rng import seed_global_rngs
from simdist.optimizers import SGD
from simdist.workloads import ParamSpec, Task, Unit, Workload


class Net(nn.Module):
    """Has state of every kind, and cannot be deep-copied."""

    def __init__(self):
        super().__init__()
        first = nn.Sequential(nn.ReLU(inplace=True), parametrizations.weight_norm(nn.Linear(4, 4)), nn.BatchNorm1d(4))
        second = nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 4)), nn.Dropout(0.2), nn.BatchNorm1d(4).eval())
        self.blocks = nn.ModuleList([first, second, nn.Linear(4, 4)])
        self.head = nn.Linear(4, 4)
        self.head.weight = self.blocks[2].weight
        self.head.bias.requires_grad_(False)
        self.lock = threading.Lock()
        self.features = {}
        self.bias_alias = self.blocks[2].bias.detach()
        self.head.register_forward_hook(lambda layer, args, output: self.features.update(last=output.detach()))

    def forward(self, x):
        self.last_shape = x.shape
        for block in self.blocks:
            x = block(x)
        return self.head(x) * (1 + self.bias_alias.to(x))


def fresh_net():
    with seed_global_rngs("net"):
        return Net()


def fresh_plain():
    with seed_global_rngs("plain"):
        return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 4))


NET = fresh_net()
NET.head.weight.grad = torch.ones(4, 4)
PLAIN = fresh_plain()
TEACHER = fresh_plain()
ARRAYS = {name: x.numpy() for name, x in fresh_plain().state_dict().items()}
GENERATOR = torch.Generator().manual_seed(0)


def shared_net():
    return NET


def shared_plain():
    return PLAIN


@cache
def shared_cached():
    """Changes a global module only once."""
    SET_UP_ONCE[0].weight.data.mul_(2)
    return SET_UP_ONCE


def fresh_cached():
    module = fresh_plain()
    module[0].weight.data.mul_(2)
    return module


SET_UP_ONCE = fresh_plain()


def _attach_head(backbone):
    """Fails, or gives other weights, if it is applied twice."""
    width = backbone[3].in_features
    backbone[3] = nn.Identity()
    backbone[0].weight.data.mul_(2)
    backbone[1].requires_grad_(False).eval()
    parametrizations.weight_norm(backbone[0])
    return nn.Sequential(backbone, nn.Linear(width, 4))


def shared_backbone():
    return _attach_head(PLAIN)


def fresh_backbone():
    return _attach_head(fresh_plain())


def shared_arrays():
    module = fresh_plain()
    module.load_state_dict({name: torch.from_numpy(x) for name, x in ARRAYS.items()}, assign=True)
    return module


fresh_arrays = fresh_plain


def _draw_weights(generator):
    module = fresh_plain()
    nn.init.normal_(module[0].weight, generator=generator)
    return module


def shared_generator():
    return _draw_weights(GENERATOR)


def fresh_generator():
    return _draw_weights(torch.Generator().manual_seed(0))


def _build_lazy():
    return nn.Sequential(nn.LazyLinear(4), nn.LazyBatchNorm1d())


def _initialize(module):
    module(torch.eye(4))
    return module


LAZY = _build_lazy()


def shared_lazy():
    return _initialize(LAZY)


def fresh_lazy():
    return _initialize(_build_lazy())


def fresh_large():
    """Has a weight that is copied lazily."""
    with seed_global_rngs("large"):
        return nn.Sequential(nn.Linear(4, 512), nn.Linear(512, 512), nn.Linear(512, 4))


LARGE = fresh_large()


def shared_large():
    return LARGE


def _penalize(module, teacher, scores, classes):
    decay = sum(x.square().sum() for x in module.parameters())
    return F.cross_entropy(scores, classes) + 0.1 * decay + F.mse_loss(scores, teacher(scores))


def shared_penalty(scores, classes):
    return _penalize(PLAIN, TEACHER, scores, classes)


class SelfPenalizing(nn.Sequential):
    def forward(self, x, classes):
        return _penalize(self, fresh_plain().to(x), super().forward(x), classes)


def fresh_penalty():
    return SelfPenalizing(*fresh_plain())


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


COUNTING = Counting(4, 4)


def shared_counting():
    return COUNTING


POINTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
CLASSES = POINTS.argmax(1)


def make_data():
    return TensorDataset(POINTS, CLASSES)


def make_inputs():
    return POINTS


def flip_labels(scores, classes):
    return F.cross_entropy(scores, classes.neg_().add_(3))


@dataclass
class Record:
    point: np.ndarray
    fields: dict


RECORDS = [Record(x.numpy(), {"label": y}) for x, y in zip(POINTS.clone(), CLASSES.clone(), strict=True)]


def make_records():
    return RECORDS


def collate_in_place(records):
    for record in records:
        record.point /= 2
    labels = [record.fields.pop("label").neg_().add_(3) for record in records]
    return torch.stack([torch.from_numpy(record.point) for record in records]), torch.stack(labels)


class SlowingSGD(SGD):
    """Keeps state in the object, against the advice for custom optimizers."""

    _calls: list = PrivateAttr(default_factory=list)

    async def update(self, stack, x, grad, state, lr, worker):
        self._calls.append(lr)
        return await super().update(stack, x, grad, state, lr / len(self._calls), worker)


class Annealing(torch.optim.Optimizer):
    """Changes the containers and tensors among its options."""

    def __init__(self, params, lr=0.1, options=None):
        super().__init__(params, {"lr": lr, "options": options})

    def step(self, closure=None):
        for group in self.param_groups:
            group["options"]["scale"] /= 2
            group["history"].append(1)
            for x in group["params"]:
                x.data -= group["lr"] * group["options"]["scale"] / len(group["history"]) * x.grad


class CountingTask(Task):
    data_hash = "points"
    samples_per_step = 8
    units = (Unit("root", (ParamSpec("weight", (4, 4), "matrix"),), 1.0, 2.0, root=True),)

    def __init__(self):
        self.validation = [(POINTS, CLASSES)]
        self.weight = torch.eye(4)
        self.batches = 0

    def initial(self):
        return {"weight": self.weight}

    def batch(self, slot, step):
        self.batches += 1
        return POINTS[self.batches :][:8], CLASSES[self.batches :][:8]

    def loss(self, params, batch):
        return F.cross_entropy(batch[0] @ params["weight"], batch[1])


TASK = CountingTask()


class OneTask(Workload):
    name: str = "one_task"

    def build(self, seed, dtype, device):
        torch.manual_seed(seed)
        return TASK
