"""Orth-Dion in an ordinary training script, with DDP or FSDP2, and the same training as a scenario.

torchrun --nproc-per-node 4 scenarios/scripts/orth_dion.py --shards 2
simdist launch --workers 4 scenarios/scripts/orth_dion.py --shards 2
simdist run scenarios/scripts/orth_dion.py

--compress sends 4-bit factors, the embedding's touched rows and an 8-bit head, as scenarios/orth_dion_ranks.py does.
--buckets N sends them during the backward pass, as a scenario with overlap=Dataflow(buckets=N) does.
"""

import argparse
import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import simdist
from simdist.optim import OrthDion
from simdist.workloads.data.split import TensorBatches

WIDTH, DEPTH, CONTEXT, BATCH, STEPS = 64, 4, 8, 32, 10
SETTINGS: dict[str, Any] = {"lr": 0.02, "rank": 8, "weight_decay": 0.01}
COMPRESSED: dict[str, Any] = {
    "form": "momentum",
    "factor_codec": "int4(bucket=64)",
    "compression": {"groups": {"embedding": "touched_rows(codec=bf16)", "head": "int8", "*": "bf16"}},
}


class ByteMLP(nn.Module):
    """A residual MLP from bytes, [batch, context], to the logits of the next one, [batch, 256]."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, WIDTH // CONTEXT)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))
            for _ in range(DEPTH)
        )
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens).flatten(1)
        for block in self.blocks:
            x = x + block(x)
        logits: Tensor = self.head(x)
        return logits


def make_model() -> ByteMLP:
    torch.manual_seed(0)
    return ByteMLP()


def make_data() -> TensorDataset:
    windows = torch.tensor(list(Path(nn.modules.module.__file__).read_bytes())).unfold(0, CONTEXT + 1, 1)
    return TensorDataset(windows[:, :-1], windows[:, -1])


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits, targets)


def train(shards: int, steps: int, dtype: torch.dtype, device: torch.device, **options: Any) -> None:
    module = make_model().to(device, dtype)
    model: nn.Module = module
    if shards == 1:
        model = DistributedDataParallel(module)
        # The optimizer disables DDP's all-reduce, and sends factors instead of the matrices' gradients.
        optimizer = OrthDion(model, replicas=model, **SETTINGS, **options)
    else:
        shape = dist.get_world_size() // shards, shards
        mesh = init_device_mesh(device.type, shape, mesh_dim_names=("replicate", "shard"))
        # FSDP reduces within a replica, and the optimizer across replicas.
        for unit in (*module.blocks, module):
            fully_shard(unit, mesh=mesh["shard"])
        optimizer = OrthDion(model, replicas=mesh["replicate"], **SETTINGS, **options)

    # Any data loader works. This one draws the same batches as the scenario.
    batches = TensorBatches(make_data().tensors, 0.1, 0, BATCH, seed=0, dtype=dtype, device=device)
    for step in range(1, steps + 1):
        tokens, targets = batches.batch(dist.get_rank(), step)
        loss = compute_loss(model(tokens), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        simdist.log(loss=loss)
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item()} on rank 0")


def scenario() -> simdist.Scenario:
    data = {"dataset": make_data, "batch": BATCH, "sampling": "replacement"}  # as TensorBatches draws them
    return simdist.Scenario(
        name="orth-dion-script",
        steps=STEPS,
        workload={"name": "module", "model": make_model, "loss": compute_loss, **data},
        mesh=simdist.MeshSettings(replicas=2, shards=2),
        optimizer={"name": "orth_dion", **SETTINGS},
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shards", type=int, default=1, help="ranks per replica: 1 is DDP, more is FSDP2")
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--dtype", choices=["float32", "float64"], default="float32")
    parser.add_argument("--compress", action="store_true", help="compress what the replicas exchange")
    parser.add_argument("--buckets", type=int, help="overlap with the backward pass; two replicas also use one hop")
    parser.add_argument("--cuda", action="store_true", help="train on GPUs, with NCCL")
    args = parser.parse_args()

    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if args.cuda else "cpu")
    if args.cuda:
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if args.cuda else "gloo")
    if args.shards < 1 or dist.get_world_size() % args.shards:
        parser.error(f"got --shards {args.shards}; expected a divisor of the {dist.get_world_size()} ranks")
    options = dict(COMPRESSED) if args.compress else {}
    if args.buckets is not None:
        options.update(buckets=args.buckets, one_hop=True)
    train(args.shards, args.steps, getattr(torch, args.dtype), device, **options)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
