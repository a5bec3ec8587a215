"""A script for four ranks, under ``simdist launch`` or torchrun. It saves what it finds in the folder that it gets."""

import io
import sys
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).parents[3]))

from scenarios.scripts import orth_dion as example
from simdist.errors import InputError
from simdist.optim import OrthDion, RuleOptimizer
from simdist.program.random import normal
from tests.extras.real_jobs.cases import (
    MESHES,
    PARAMETERS,
    RULE_RUNS,
    RULES,
    SETTINGS,
    STEPS,
    Net,
    is_used_rarely,
    train,
)


def save_and_load(state):
    buffer = io.BytesIO()
    torch.save(state, buffer)
    buffer.seek(0)
    return torch.load(buffer, weights_only=True)


def run_rule(rule, mesh):
    """Apply the gradients of ``random_gradient``, reduced over shards, with a resume."""
    shards = mesh["shard"]

    def shard(x):
        return x if shards.size() == 1 else distribute_tensor(x, shards, [Shard(0)], src_data_rank=None)

    params = {name: nn.Parameter(shard(normal(shape, 3, f"x/{name}"))) for name, shape, _ in PARAMETERS}
    optimizer = RuleOptimizer(params.items(), rule, replicas=mesh["replicate"])
    for step in range(STEPS):
        if step == 2:
            state = save_and_load(optimizer.state_dict())
            optimizer = RuleOptimizer(params.items(), rule, replicas=mesh["replicate"])
            optimizer.load_state_dict(state)
        for name, param in params.items():
            grads = [normal(tuple(param.shape), 7, f"g/{name}", rank, step) for rank in shards.mesh.tolist()]
            param.grad = shard(torch.stack(grads).mean(0))
        optimizer.step()
    return {name: x.detach() if shards.size() == 1 else x.detach().full_tensor() for name, x in params.items()}


def make_sharded(mesh):
    model = Net()
    for unit in (model.hidden, model):
        fully_shard(unit, mesh=mesh)
    return model


def resume_from_checkpoint(folder, make, make_again):
    model, optimizer = make()
    train(model, optimizer, [dist.get_rank()], range(2))
    dcp.save(dict(zip("mo", get_state_dict(model, optimizer), strict=True)), checkpoint_id=folder)
    model, optimizer = make_again()
    state = dict(zip("mo", get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
    return train(model, optimizer, [dist.get_rank()], range(2, STEPS))


def catch_error(function):
    try:
        function()
    except (InputError, UserWarning) as error:
        return str(error)
    return ""


def main(folder):
    warnings.filterwarnings("error", module="simdist")
    dist.init_process_group("gloo")
    rank, found = dist.get_rank(), {}
    # The test reads the first steps of the run folder. The extra step absorbs the collectives that follow.
    for shards, steps in ((1, STEPS), (2, STEPS + 1)):
        example.train(shards, steps, torch.float64, torch.device("cpu"))

    meshes = {shape: init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")) for shape in MESHES}
    for name, shape in RULE_RUNS:
        found[name, shape] = run_rule(RULES[name], meshes[shape])
    grid = meshes[2, 2]

    def pair(model, replicas=None, **options):
        return model, OrthDion(model, replicas=model if replicas == "ddp" else replicas, **SETTINGS, **options)

    setups = {
        "ddp": lambda: pair(DistributedDataParallel(Net())),
        "ddp by factors": lambda: pair(DistributedDataParallel(Net()), "ddp"),
        "process group": lambda: pair(Net(), dist.group.WORLD),
        "fsdp": lambda: pair(make_sharded(meshes[1, 4]["shard"])),
        "hsdp": lambda: pair(make_sharded(grid)),
        "hsdp by factors": lambda: pair(make_sharded(grid["shard"]), grid["replicate"]),
    }
    for name, make in setups.items():
        found[name] = train(*make(), [rank])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        found["buckets"] = train(*pair(DistributedDataParallel(Net()), "ddp", buckets=2), [rank])
    found["warnings of buckets"] = [str(one.message) for one in caught if "buckets" in str(one.message)]
    found["bfloat16"] = train(*pair(Net(), dist.group.WORLD, factor_dtype=torch.bfloat16), [rank])
    for name, both in {
        "unused in ddp": pair(DistributedDataParallel(Net(), find_unused_parameters=True), "ddp"),
        "unused in a group": pair(Net(), dist.group.WORLD, find_unused_parameters=True),
    }.items():
        found[name] = train(*both, [rank], uses_optional=is_used_rarely)

    by_factors = setups["hsdp by factors"]
    found["checkpoint"] = resume_from_checkpoint(folder / "same", by_factors, by_factors)
    found["resharded"] = resume_from_checkpoint(folder / "other", setups["fsdp"], setups["hsdp"])

    model, optimizer = setups["ddp by factors"]()
    train(model, optimizer, [rank], range(2))
    states = [optimizer.state_dict(), optimizer.merged_state_dict()]
    dist.broadcast_object_list(states)
    optimizer = OrthDion(model, replicas=model, **SETTINGS)
    found["state of rank 0"] = catch_error(lambda: optimizer.load_state_dict(states[0]))
    optimizer.load_state_dict(states[1])
    found["merged"] = train(model, optimizer, [rank], range(2, STEPS))

    columns = nn.Parameter(distribute_tensor(torch.ones(8, 8), meshes[1, 4]["shard"], [Shard(1)], src_data_rank=None))
    mistakes = {
        "part of a ddp model": lambda: OrthDion(model.module.hidden, replicas=model, lr=1, rank=1),
        "replicas inside fsdp": lambda: OrthDion(
            make_sharded(grid).parameters(), replicas=grid["replicate"], lr=1, rank=1
        ),
        "replicas forgotten": lambda: pair(make_sharded(grid["shard"])),
        "whole mesh": lambda: pair(Net(), grid),
        "columns": lambda: OrthDion([columns], lr=1, rank=1),
        "undeclared unused": lambda: train(*setups["process group"](), [rank], uses_optional=lambda *_: False),
    }
    found |= {name: catch_error(function) for name, function in mistakes.items()}
    torch.save(found, folder / f"{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
