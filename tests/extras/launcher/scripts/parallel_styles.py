"""Trains a small model for three steps in each of the styles that the arguments name, on a multiple of four ranks."""

import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

WIDTH, STEPS = 192, 3
dist.init_process_group("nccl")
rank, size = dist.get_rank(), dist.get_world_size()
mesh = init_device_mesh("cuda", (size // 2, 2), mesh_dim_names=("outer", "inner"))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.up, self.down = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        h = self.up(self.norm(x))[:, None]
        return x + self.down(checkpoint(F.scaled_dot_product_attention, h, h, h, use_reentrant=False)[:, 0])


def build():
    return nn.Sequential(Block(), Block()).cuda()


def draw():
    return torch.randn(2, 4, WIDTH, device="cuda")


def train(model, after=lambda step, loss: None, clips=True):
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(STEPS):
        loss = model(draw()).float().square().mean()
        loss.backward()
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0, error_if_nonfinite=True)
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            loss.item()
        after(step, loss.detach())


def shard(**options):
    for module in (*(model := build()), model):
        fully_shard(module, **options)
    return model


def ddp():
    train(DistributedDataParallel(build(), find_unused_parameters=True), lambda step, loss: dist.reduce(loss, 0))


def fsdp1():
    train(FullyShardedDataParallel(build(), device_id=0))


def fsdp2():
    train(shard(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32)))


def hsdp():
    train(shard(mesh=mesh))


def tensor():
    plan = {"*.up": ColwiseParallel(), "*.down": RowwiseParallel()}
    train(parallelize_module(build(), mesh["inner"], plan), clips=False)


def pipeline():
    model, stage = fully_shard(build(), mesh=mesh["outer"]), rank % 2
    schedule = Schedule1F1B(
        PipelineStage(model, stage, 2, torch.device("cuda"), group=mesh.get_group("inner")), 2, F.mse_loss
    )
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(STEPS):
        schedule.step(*([] if stage else [draw()]), target=draw())
        optimizer.step()
        optimizer.zero_grad()


def handwritten_pipeline():
    model, peer = build(), (rank + size // 2) % size
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(STEPS):
        if rank < peer:
            dist.send((out := model(draw())).detach(), peer)
            dist.recv(grad := draw(), peer)
            out.backward(grad)
        else:
            dist.recv(x := draw(), peer)
            model(x.requires_grad_()).sum().backward()
            dist.send(x.grad, peer)
        optimizer.step()


def diloco():
    model = build()
    anchors = [x.detach().cpu() for x in model.parameters()]
    outer = torch.optim.SGD(anchors, 0.7, 0.9, nesterov=True)

    def synchronize(step, loss):
        if step == 1:
            for anchor, x in zip(anchors, model.parameters(), strict=True):
                dist.all_reduce(change := anchor.cuda() - x.data, dist.ReduceOp.AVG, mesh.get_group("outer"))
                anchor.grad = change.cpu()
            outer.step()
            for anchor, x in zip(anchors, model.parameters(), strict=True):
                x.data.copy_(anchor)

    train(DistributedDataParallel(model, process_group=mesh.get_group("inner")), synchronize)


def unequal_groups():
    train(build(), lambda step, loss: dist.all_reduce(torch.ones(1 + rank // 2), group=mesh.get_group("inner")))


def store_counter():
    store = dist.distributed_c10d._get_default_store()
    store.add("arrived", 1)
    while store.add("arrived", 0) < size:
        pass
    ddp()


for name in sys.argv[1:]:
    globals()[name]()
dist.destroy_process_group()
