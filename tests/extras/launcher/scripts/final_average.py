"""Averages its weights when it leaves its loop, as accelerate's LocalSGD does. Usage: the steps of each rank."""

import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
try:
    for _ in range(int(sys.argv[1 + dist.get_rank()])):
        model(torch.ones(8)).sum().backward()
        optimizer.step()
finally:
    dist.all_reduce(model.weight.data, dist.ReduceOp.AVG)
