"""One step of an MLP layer of experts for each layout, with FSDP2 around all-to-alls. The routing is balanced."""

import json
import sys

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed._functional_collectives import all_to_all_single_autograd
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.utils.checkpoint import checkpoint

SIZES = json.loads(sys.argv[1])
WIDTH = SIZES["width"]
ACTIVE = SIZES["active_experts"]


class Experts(nn.Module):
    def __init__(self, count):
        super().__init__()
        self.gate = nn.Parameter(torch.randn(count, SIZES["hidden"], WIDTH))
        self.up = nn.Parameter(torch.randn(count, SIZES["hidden"], WIDTH))
        self.down = nn.Parameter(torch.randn(count, WIDTH, SIZES["hidden"]))

    def forward(self, x):
        return (F.silu(x @ self.gate.mT) * (x @ self.up.mT)) @ self.down.mT


class Block(nn.Module):
    def __init__(self, experts, group, recomputes):
        super().__init__()
        self.group = group
        self.recomputes = recomputes
        # It has the parameters of attention, which sends nothing.
        self.dense = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4)), nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH))
        self.router = nn.Linear(WIDTH, experts, bias=False)
        self.experts = Experts(experts // group.size())

    def forward(self, x):
        return checkpoint(self.mix, x, use_reentrant=False) if self.recomputes else self.mix(x)

    def mix(self, x):
        tokens = self.dense(x)
        selected = torch.arange(len(tokens) * ACTIVE) % self.router.out_features
        weights = self.router(tokens).gather(1, selected.view(-1, ACTIVE)).softmax(-1)
        order = selected.argsort()
        counts = selected.bincount()
        arriving = torch.empty_like(counts)
        dist.all_to_all_single(arriving, counts, group=self.group)
        rows = all_to_all_single_autograd(tokens[order // ACTIVE], None, None, self.group)
        rows = self.experts(rows.view(self.group.size(), -1, int(arriving[0]), WIDTH))
        rows = all_to_all_single_autograd(rows.flatten(0, 2), None, None, self.group)
        return x + (rows[order.argsort()].view(-1, ACTIVE, WIDTH) * weights[..., None]).sum(1)


def train(experts, size, checkpointing):
    world = init_device_mesh("cpu", (dist.get_world_size(),))
    mesh = init_device_mesh("cpu", (world.size() // size, size), mesh_dim_names=("expert_shards", "experts"))
    block = Block(experts, mesh.get_group("experts"), checkpointing == "full")
    head = nn.Linear(WIDTH, SIZES["vocabulary"], bias=False)
    model = nn.Sequential(nn.Embedding(SIZES["vocabulary"], WIDTH), block, nn.RMSNorm(WIDTH), head)
    placement = Shard(0 if experts >= world.size() else 1)
    fully_shard(block.experts, mesh=mesh["expert_shards"], shard_placement_fn=lambda _: placement)
    fully_shard(block, mesh=world)
    fully_shard(model, mesh=world)
    model(torch.arange(SIZES["batch"] * SIZES["context"])).mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()


dist.init_process_group("gloo")
for layout in json.loads(sys.argv[2]):
    train(*layout)
dist.destroy_process_group()
