"""Train a small Llama with DTensor tensor parallelism for one step in each of the layouts given as JSON."""

import json
import sys
from functools import partial

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    PrepareModuleInput,
    RowwiseParallel,
    SequenceParallel,
    loss_parallel,
    parallelize_module,
)
from torch.utils.checkpoint import CheckpointPolicy, create_selective_checkpoint_contexts

SIZES, LAYOUTS = map(json.loads, sys.argv[1:])
WIDTH, HEAD = SIZES["width"], SIZES["width"] // SIZES["heads"]
linear = partial(nn.Linear, bias=False)


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.q, self.out = linear(WIDTH, WIDTH), linear(WIDTH, WIDTH)
        self.k, self.v = (linear(WIDTH, SIZES["kv_heads"] * HEAD) for _ in range(2))

    def forward(self, x):
        q, k, v = (layer(x).unflatten(-1, (-1, HEAD)).transpose(1, 2) for layer in (self.q, self.k, self.v))
        return self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True).transpose(1, 2).flatten(2))


class MLP(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate, self.up = linear(WIDTH, SIZES["hidden"]), linear(WIDTH, SIZES["hidden"])
        self.down = linear(SIZES["hidden"], WIDTH)

    def forward(self, x):
        return self.down(F.silu(self.gate(x)) * self.up(x))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm1, self.attn, self.norm2, self.mlp = nn.RMSNorm(WIDTH), Attention(), nn.RMSNorm(WIDTH), MLP()

    def forward(self, x):
        x = x + self.attn(self.norm1(x))
        return x + self.mlp(self.norm2(x))


class Llama(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(SIZES["vocabulary"], WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(SIZES["depth"])))
        self.norm, self.head = nn.RMSNorm(WIDTH), linear(WIDTH, SIZES["vocabulary"])

    def forward(self, tokens):
        return self.head(self.norm(self.blocks(self.embed(tokens))))


def split_layers(model, mesh, sequence_parallel):
    stream = Shard(1) if sequence_parallel else Replicate()

    def split_norms(*names):
        return {name: SequenceParallel() for name in names if sequence_parallel}

    root = {
        "embed": RowwiseParallel(input_layouts=Replicate(), output_layouts=stream),
        "head": ColwiseParallel(input_layouts=stream, use_local_output=False),
    }
    parallelize_module(model, mesh, root | split_norms("norm"), src_data_rank=None)
    for block in model.blocks:
        inputs = PrepareModuleInput(input_layouts=(stream,), desired_input_layouts=(Replicate(),))
        plan = dict.fromkeys(("attn", "mlp"), inputs) | split_norms("norm1", "norm2")
        plan |= {name: ColwiseParallel() for name in ("attn.q", "attn.k", "attn.v", "mlp.gate", "mlp.up")}
        plan |= {name: RowwiseParallel(output_layouts=stream) for name in ("attn.out", "mlp.down")}
        parallelize_module(block, mesh, plan, src_data_rank=None)


def save_scattered(context, op, *args, **kwargs):
    """The part of torchtitan's selective policy that concerns communication."""
    saves = op is torch.ops._c10d_functional.reduce_scatter_tensor.default
    return CheckpointPolicy.MUST_SAVE if saves else CheckpointPolicy.PREFER_RECOMPUTE


dist.init_process_group("gloo")
tokens = torch.arange(SIZES["batch"] * SIZES["context"]).view(SIZES["batch"], -1)
expected = F.cross_entropy(Llama()(tokens).flatten(0, 1), tokens.flatten())
meshes = {n: init_device_mesh("cpu", (n, 4 // n), mesh_dim_names=("shards", "tensor")) for n in (1, 2)}
for shards, sequence_parallel, checkpointing in LAYOUTS:
    model, mesh = Llama(), meshes[shards]
    split_layers(model, mesh["tensor"], sequence_parallel)
    if checkpointing != "none":
        selective = {"context_fn": partial(create_selective_checkpoint_contexts, save_scattered)}
        for index, block in enumerate(model.blocks):
            model.blocks[index] = checkpoint_wrapper(block, **(selective if checkpointing == "selective" else {}))
    if shards > 1:
        for unit in (*model.blocks, model):
            fully_shard(unit, mesh=mesh["shards"], mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with loss_parallel():
        loss = F.cross_entropy(model(tokens).float().flatten(0, 1), tokens.flatten())
        loss.backward()
    torch.testing.assert_close(loss.to_local(), expected, rtol=0, atol=0.05 if shards > 1 else 1e-5)
    optimizer.step()
dist.destroy_process_group()
