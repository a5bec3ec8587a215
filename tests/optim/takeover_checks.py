"""A script for four gloo ranks that gives the optimizer its replicas in each way, and saves what it observes."""

import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from simdist.optim import OrthDion
from tests.optim.cases import SETTINGS, Net, train
from tests.optim.rank_checks import catch_error, make_sharded, save_and_load


def wrap_later(replicas=None, hook=None, **options):
    module = Net()
    optimizer = OrthDion(module, replicas=replicas or module, **SETTINGS)
    model = DistributedDataParallel(module, **options)
    if hook:
        model.register_comm_hook(None, hook)
    return model, optimizer


def wrap_earlier():
    model = DistributedDataParallel(Net())
    return model, OrthDion(model.module, replicas=dist.group.WORLD, **SETTINGS)


def wrap_twice():
    model, optimizer = wrap_later()
    with torch.no_grad():
        model(torch.zeros(1, 3, dtype=torch.long))
    return DistributedDataParallel(model.module), optimizer


def shard(mesh, divide_factor=None):
    model = make_sharded(mesh)
    for unit in (model.hidden, model) if divide_factor else ():
        unit.set_gradient_divide_factor(divide_factor)
    OrthDion(model, replicas=model, **SETTINGS)  # a script may replace its optimizer
    return model, OrthDion(model, replicas=model, **SETTINGS)


def observe(make):
    """Return the parameters, whether the replicas' last gradients differ, and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model, optimizer = make()
        params = train(model, optimizer, [dist.get_rank()])
    grad = list(model.parameters())[-2].grad
    return {
        "params": params,
        "grad": getattr(grad, "_local_tensor", grad),
        "warnings": [str(one.message) for one in caught if "simdist" in one.filename],
    }


def observe_roles(mesh):
    """Return the warnings for a sharded model whose last layer runs first."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model.forward = lambda x: model[0](model[1](x))
    for unit in (*model, model):
        fully_shard(unit, mesh=mesh)
    OrthDion(model, replicas=model, lr=1, rank=1)
    return catch_error(lambda: model(torch.ones(4)))


def main(folder):
    module = Net()
    early = OrthDion(module, replicas=module, **SETTINGS)
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    setups = {
        "wrapped later": wrap_later,
        "wrapped later, with a group": lambda: wrap_later(dist.group.WORLD),
        "wrapped earlier": wrap_earlier,
        "wrapped twice": wrap_twice,
        "hsdp": lambda: shard(mesh),
        "hsdp with a factor": lambda: shard(mesh, 4.0),
        "ddp within a replica": lambda: wrap_later(mesh["replicate"], process_group=mesh["shard"].get_group()),
        "own hook": lambda: wrap_later(hook=allreduce_hook),
    }
    found = {name: observe(make) for name, make in setups.items()}
    found["before the group"] = catch_error(lambda: train(module, early, [dist.get_rank()], [0]))
    model = make_sharded(mesh)
    found["part of an hsdp model"] = catch_error(lambda: OrthDion(model.hidden, replicas=model, lr=1, rank=1))
    warnings.filterwarnings("error", module="simdist")
    optimizer = wrap_earlier()[1]
    state = save_and_load(optimizer.state_dict())
    state["param_groups"][-1]["role"] = optimizer.param_groups[-1]["role"]
    found["no origin"] = catch_error(lambda: optimizer.load_state_dict(state))
    found["roles"] = observe_roles(mesh)
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
