"""A script for four gloo ranks in which wrappers come late, optimizers take turns, and replicas disagree."""

import io
import sys
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from simdist.errors import InputError
from simdist.optim import OrthDion
from tests.extras.real_jobs.cases import SETTINGS, Net, compute_loss, train
from tests.extras.real_jobs.rank_checks import make_sharded

TIMEOUT = timedelta(seconds=123)


def take_turns(model, ranks, rewrap=lambda model: model, **options):
    """Train with Orth-Dion, then with SGD, and then with Orth-Dion again. Return the parameters."""
    first = OrthDion(model, **SETTINGS, **options)
    train(model, first, ranks, range(2))
    model = rewrap(model)
    train(model, torch.optim.SGD(model.parameters(), lr=0.1), ranks, range(2, 4))
    return train(model, first, ranks, range(4, 6))


def observe_turns(model, rewrap=lambda model: model):
    params = take_turns(model, [dist.get_rank()], rewrap, replicas=model)
    grad = list(model.parameters())[-2].grad
    return {"params": params, "grad": getattr(grad, "_local_tensor", grad)}


def shard_later(mesh):
    """Replace the parameters of an existing optimizer, as Accelerate does."""
    model = Net()
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    fully_shard(model, mesh=mesh)
    for group in optimizer.param_groups:
        group["params"] = [model.get_parameter(name) for name in group["param_names"]]
    params = train(model, optimizer, [dist.get_rank()])
    return {"params": params, "grad": model.head.weight.grad.to_local(), "sent": optimizer.sent_bytes}


def overflow_on_one_rank():
    model = DistributedDataParallel(Net().float())
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    scaler = torch.amp.GradScaler("cpu", 1024)
    for step, unscales in enumerate((False, True)):
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, dist.get_rank(), step) * (1e38 if dist.get_rank() == step else 1)).backward()
        if unscales:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    return scaler.get_scale()


def list_warnings(change, step):
    """Return the warnings of four steps, before one of which ``change`` alters the first rank."""
    model = Net()
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        train(model, optimizer, [dist.get_rank()], range(step))
        if dist.get_rank() == 0:
            change(model, optimizer)
        train(model, optimizer, [dist.get_rank()], range(step, 4))
    return [str(one.message) for one in caught]


def start_apart():
    """Return the error of a first step for which the first rank has other weights."""
    model = Net()
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    model.head.bias.data.add_(1e-9 * (dist.get_rank() == 0))
    try:
        train(model, optimizer, [dist.get_rank()], [0])
    except InputError as error:
        return str(error)
    return None


def compute_norm(mesh):
    model = make_sharded(mesh)
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    compute_loss(model, dist.get_rank(), 0).backward()
    return optimizer.compute_grad_norm()


def measure_files():
    """Return the bytes of this rank's state, and of the consolidated one, for many matrices of one shape."""

    def count_bytes():
        file = io.BytesIO()
        torch.save(optimizer.state_dict(), file)
        return file.tell()

    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(16)))
    optimizer = OrthDion(model.parameters(), replicas=dist.group.WORLD, lr=0.1, rank=1)
    own = count_bytes()
    model(torch.randn(4, 32) + dist.get_rank()).sum().backward()
    optimizer.step()
    optimizer.consolidate_state_dict()
    return own, count_bytes()


def use_buckets_after_a_subgroup():
    """Return the timeouts of the groups that two optimizers have created. Both are left after ``backward()``."""
    dist.new_group([0])
    before = set(dist.distributed_c10d._world.pg_map)
    for _ in range(2):
        model = Net()
        train(model, optimizer := OrthDion(model, replicas=model, buckets=2, **SETTINGS), [dist.get_rank()])
        compute_loss(model, dist.get_rank(), 0).backward()
    created = [group for group in set(dist.distributed_c10d._world.pg_map) - before if group.size() > 1]
    return optimizer, [group._get_backend(torch.device("cpu")).options._timeout.seconds for group in created]


def main(folder):
    dist.init_process_group("gloo", timeout=TIMEOUT)
    warnings.filterwarnings("error", module="simdist")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    found = {
        "same wrapper": observe_turns(DistributedDataParallel(Net())),
        "new wrapper": observe_turns(DistributedDataParallel(Net()), lambda x: DistributedDataParallel(x.module)),
        "hsdp": observe_turns(make_sharded(mesh)),
        "sharded later": shard_later(mesh),
        "scale": overflow_on_one_rank(),
        "other start": start_apart(),
        "other rate": list_warnings(lambda _, optimizer: optimizer.param_groups[0].update(lr=0.01), 2),
        "norm": compute_norm(mesh),
        "files": measure_files(),
        "hooks": len(nn.modules.module._global_forward_pre_hooks),
    }
    optimizer, found["timeouts"] = use_buckets_after_a_subgroup()
    torch.save(found, folder / f"{dist.get_rank()}.pt")
    return optimizer


if __name__ == "__main__":
    alive_at_exit = main(Path(sys.argv[1]))
