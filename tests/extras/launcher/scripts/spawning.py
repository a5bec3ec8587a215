"""Starts its own two ranks, once with ``spawn`` and once with forked processes, as PyTorch's tutorials do."""

import os
import sys
from functools import partial

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

DEVICE = "cuda" if torch.cuda.is_available() else "meta"


def train(rank, results):
    dist.init_process_group("nccl", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16, bias=False).to(DEVICE))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.full([16], rank + 1.0, device=DEVICE)).sum().backward()
        optimizer.step()
    if rank == 1 and "raise" in sys.argv:
        raise ValueError("bad batch")
    results[rank] = model.module.weight.grad.mean()
    dist.destroy_process_group()


if __name__ == "__main__":
    os.makedirs(sys.argv[1], exist_ok="again" in sys.argv)  # fails if the parent runs twice
    results = torch.zeros(2, 2).share_memory_()
    processes = [mp.get_context("fork").Process(target=train, args=(rank, results[0])) for rank in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    start = partial(mp.start_processes, start_method="fork") if "fork" in sys.argv else mp.spawn
    start(train, (results[1],), nprocs=2)
    assert (results == 1.5).all()
