"""DDP with a validation on rank 0 before the first step. The argument, if any, is the warm-up of PowerSGD."""

import sys

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

WIDTH, RANK, GLOBAL_BATCH = 2048, 4, 2**18

if __name__ == "__main__":
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH, bias=False))
    if sys.argv[1:]:
        model.register_comm_hook(hooks.PowerSGDState(None, RANK, int(sys.argv[1])), hooks.powerSGD_hook)
    optimizer = torch.optim.SGD(model.parameters())
    batch = torch.ones(GLOBAL_BATCH // dist.get_world_size(), WIDTH)
    if dist.get_rank() == 0:
        with torch.no_grad():
            model.module(batch)
    while True:
        model(batch).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
