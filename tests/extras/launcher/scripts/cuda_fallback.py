"""Trains with FSDP2 on a GPU if there is one. With the argument ``kernel`` it then calls a CUDA-only operator."""

import os
import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import simdist

device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(*[torch.nn.Linear(16, 16) for _ in range(3)]).to(device)
mesh = init_device_mesh(device.type, (dist.get_world_size(),))
for module in (*model, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
for _ in range(3):
    (loss := model(torch.randn(4, 16, device=device) + dist.get_rank()).square().mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
    simdist.log(loss=loss)
if sys.argv[1:] == ["kernel"]:

    @torch.library.custom_op("extension::double", mutates_args=(), device_types="cuda")
    def double(x: torch.Tensor) -> torch.Tensor:
        return 2 * x

    double(loss.detach())
