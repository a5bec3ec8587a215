"""PyTorch's parallel wrappers, one after another on four ranks. Each must train as a plain loop on all batches does."""

import contextlib
import copy
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import simdist

STEPS, WIDTH, BATCH = 4, 32, 8
torch.set_default_dtype(torch.float64)
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
data = torch.randn(STEPS, size, BATCH, WIDTH, generator=torch.Generator().manual_seed(0))


class Model(nn.Module):
    def __init__(self, spare=False):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(size)))
        self.spare = nn.Linear(2, 2) if spare else None

    def forward(self, x):
        return self.layers(x)


def train(model, select, parts=1):
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for batches in data:
        for part, x in enumerate(select(batches).chunk(parts)):
            with model.no_sync() if part + 1 < parts else contextlib.nullcontext():
                loss = model(x).double().square().mean() / parts
                loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        simdist.log(loss=loss)


def check(model, atol=1e-12):
    for layer, expected in zip(model.layers, plain.layers, strict=True):
        weight = layer.weight.full_tensor() if hasattr(layer.weight, "full_tensor") else layer.weight
        torch.testing.assert_close(weight, expected.weight, rtol=0, atol=atol)


def shard(model, mesh, **options):
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh, **options)
    return model


def own(batches):
    return batches[rank]


def every(batches):
    return batches.flatten(0, 1)


train(plain := Model(), every)

train(DistributedDataParallel(model := Model(spare=True), find_unused_parameters=True), own, parts=2)
check(model)

compressed = DistributedDataParallel(model := Model())
compressed.register_comm_hook(PowerSGDState(None, 4, start_powerSGD_iter=2), powerSGD_hook)
train(compressed, own)
check(model, atol=0.01)

line = init_device_mesh("cpu", (size,))
train(model := shard(Model(), line), own)
check(model)

train(model := shard(Model(), line, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32)), own)
check(model, atol=1e-3)

train(model := shard(Model(), init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))), own)
checkpoint.save(model.state_dict(), checkpoint_id=sys.argv[1])
checkpoint.load((model := shard(Model(), line)).state_dict(), checkpoint_id=sys.argv[1])
check(model)

train(model := parallelize_module(Model(), line, {"layers.0": ColwiseParallel(), "layers.1": RowwiseParallel()}), every)
check(model)

layer = Model().layers[rank]
schedule = Schedule1F1B(PipelineStage(layer, rank, size, torch.device("cpu")), size, nn.functional.mse_loss)
optimizer = torch.optim.SGD(layer.parameters(), 0.5)
for batches in data:
    schedule.step(*([every(batches)] if rank == 0 else []), target=torch.zeros(size * BATCH, WIDTH))
    optimizer.step()
    optimizer.zero_grad()
torch.testing.assert_close(layer.weight, plain.layers[rank].weight, rtol=0, atol=1e-12)

whole = nn.Sequential(Model(), nn.BatchNorm1d(WIDTH), Model())
synced = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(whole))
whole(every(data[0])).pow(3).mean().backward()
wrapped = DistributedDataParallel(synced)
wrapped(own(data[0])).pow(3).mean().backward()
torch.testing.assert_close(synced.state_dict(), whole.state_dict(), rtol=0, atol=1e-12)
torch.testing.assert_close(*([x.grad for x in m.parameters()] for m in (synced, whole)), rtol=0, atol=1e-12)
dist.destroy_process_group()
