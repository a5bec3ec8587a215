"""A script for four gloo ranks that gives the optimizer its replicas in each way, and saves what it observes."""

import sys
import threading
import warnings
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate as replicate_with_ddp
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from simdist import Scenario
from simdist.optim import OrthDion, build_optimizer
from tests.extras.real_jobs.cases import SETTINGS, Net, train
from tests.extras.real_jobs.rank_checks import catch_error, make_sharded, save_and_load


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


def compose(wrap):
    model = Net()
    wrap(model)
    return model, OrthDion(model, replicas=model, **SETTINGS)


def average_in_script():
    model = Net()
    for param in model.parameters():
        param.register_post_accumulate_grad_hook(lambda param: dist.all_reduce(param.grad.div_(4)))
    return model, OrthDion(model, replicas=model, **SETTINGS)


def wrap_in_fsdp1(is_later):
    options = {
        "sharding_strategy": ShardingStrategy.NO_SHARD,
        "use_orig_params": True,
        "device_id": torch.device("cpu"),
    }
    module = Net()
    optimizer = OrthDion(module, replicas=module, **SETTINGS) if is_later else None
    model = FullyShardedDataParallel(module, **options)
    return model, optimizer or OrthDion(model, replicas=model, lr=1, rank=1)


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


def observe_second_hop():
    """Return whether a quantized fragment's all-gather starts while the script takes no step."""
    schedule = {"name": "streaming_diloco", "every": 4, "fragments": 2, "delay": 1}
    compression = {"replicas": {"name": "error_feedback", "codec": "int4(bucket=64)"}}
    settings = {"mesh": {"replicas": 4}, "schedule": schedule, "compression": compression}
    scenario = Scenario(steps=100, workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 0.1}, **settings)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    optimizer, _ = build_optimizer(scenario, model)
    has_started = threading.Event()
    name = "all_gather_single" if hasattr(dist, "all_gather_single") else "all_gather_into_tensor"
    gather = getattr(dist, name)
    with mock.patch.object(dist, name, lambda *args, **kwargs: has_started.set() or gather(*args, **kwargs)):
        for step in range(1, 8):  # the last one sends a fragment
            model(torch.full((8,), float(step * dist.get_rank()))).sum().backward()
            has_started.clear()
            optimizer.step()
        is_chained = has_started.wait(30)
        optimizer.state_dict()
    return is_chained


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
        "replicate": lambda: compose(lambda model: replicate(model, mesh=init_device_mesh("cpu", (4,)))),
        "replicate with ddp": lambda: compose(replicate_with_ddp),
        "own all-reduce": average_in_script,
    }
    found = {name: observe(make) for name, make in setups.items()}
    rejected = {
        "own hook": lambda: wrap_later(hook=allreduce_hook),
        "ddp over other ranks": lambda: wrap_later(mesh["replicate"]),
        "fsdp1": lambda: wrap_in_fsdp1(False),
        "fsdp1 later": lambda: wrap_in_fsdp1(True),
    }
    found |= {name: catch_error(lambda make=make: observe(make)) for name, make in rejected.items()}
    found["second hop"] = observe_second_hop()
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
