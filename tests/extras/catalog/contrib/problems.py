"""Small problems with known answers."""

from functools import partial

import torch

import simdist
from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.workloads import ParamSpec, Task, Unit, Workload

tensor = partial(torch.tensor, dtype=torch.float64)
assert_close = partial(torch.testing.assert_close, rtol=1e-9, atol=1e-12)


class Formula(Task):
    """The loss ``formula(params, data)``, where ``data(worker or client, step)`` is a batch's only entry."""

    data_hash, samples_per_step = "none", 1

    def __init__(self, start, formula, data):
        self.start, self.formula, self.data = {name: tensor(x) for name, x in start.items()}, formula, data
        specs = (
            ParamSpec(name, tuple(x.shape), "vector" if x.ndim == 1 else "matrix") for name, x in self.start.items()
        )
        self.units, self.validation = (Unit("root", tuple(specs), 1e3, 2e3, root=True),), [self.batch(0, 1)]

    def initial(self):
        return dict(self.start)

    def batch(self, slot, step):
        return (tensor(self.data(slot, step)),)

    def shard_batch(self, data_shard, slot, step):
        return self.batch(data_shard, step)

    def loss(self, params, batch):
        return self.formula(params, batch[0])


_TASKS = []


class Problem(Workload):
    name: str = "problem"
    index: int

    def build(self, seed, dtype, device):
        return _TASKS[self.index]


def pose(start, formula, data=lambda source, step: [0.0]):
    _TASKS.append(Formula(start, formula, data))
    return Problem(index=len(_TASKS) - 1)


def configure(workload, steps, replicas=1, shards=1, **settings):
    defaults = {
        "dtype": "float64",
        "optimizer": {"name": "sgd", "lr": 0.1},
        "mesh": {"replicas": replicas, "shards": shards},
    }
    return Scenario.from_dict({**defaults, "workload": workload, "steps": steps, **settings})


def make_job(scenario):
    return build_job(scenario, build_task(scenario))


def train(*args, **settings):
    return dict(simdist.run(configure(*args, **settings), progress=False).parameters)


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Tanh(), torch.nn.Linear(2, 1))


def make_dataset():
    x = torch.randn(15, 3, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x[:, :1].sin())


def compute_loss(params, batch):
    """Return the loss of MODULE, without simdist."""
    hidden = (batch[0] @ params["0.weight"].T + params["0.bias"]).tanh()
    return (hidden @ params["2.weight"].T + params["2.bias"] - batch[1]).square().mean()


MODULE = {
    "name": "module",
    "model": make_model,
    "dataset": make_dataset,
    "loss": "torch.nn.functional:mse_loss",
    "batch": 2,
}
