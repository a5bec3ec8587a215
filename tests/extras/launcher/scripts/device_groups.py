"""Trains for three steps under each wrapper that forms its own groups, on two nodes of two GPUs."""

import os
import warnings
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffload, FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

MODEL_BYTES = 2 * 16 * 16 * 4


def wrap_flat(model, **options):
    policy = ModuleWrapPolicy({nn.Linear})
    return FullyShardedDataParallel(model, auto_wrap_policy=policy, device_id=torch.cuda.current_device(), **options)


def wrap_on_default_mesh(model):
    for layer in model:
        fully_shard(layer)
    return fully_shard(model)


def wrap_within_nodes(model):
    return nn.parallel.DistributedDataParallel(model.cuda(), process_group=dist.new_subgroups()[0])


WRAPPERS = {
    **{strategy.name: partial(wrap_flat, sharding_strategy=strategy) for strategy in ShardingStrategy},
    "offloaded": partial(wrap_flat, cpu_offload=CPUOffload(offload_params=True)),
    "default mesh": wrap_on_default_mesh,
    "default subgroups": wrap_within_nodes,
}

if __name__ == "__main__":
    warnings.simplefilter("ignore")  # NO_SHARD is deprecated
    dist.init_process_group("nccl")
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    for wrap in WRAPPERS.values():
        model = wrap(nn.Sequential(nn.Linear(16, 16, bias=False), nn.Linear(16, 16, bias=False)))
        optimizer = torch.optim.SGD(model.parameters())
        for _ in range(3):
            model(torch.ones(2, 16, device="cuda")).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
