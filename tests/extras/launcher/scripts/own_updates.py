"""Training without a torch.optim.Optimizer, with two micro-batches per update. The argument says how it updates."""

import sys

import torch
import torch.distributed as dist

import simdist

style = sys.argv[1]
dist.init_process_group("gloo")
layer = torch.nn.Linear(16, 16, bias=False)
weight = torch.ones(16, 16, requires_grad=True) if style == "no_module" else layer.weight
for step in range(1, 201):
    for _ in range(2):
        x = torch.ones(4, 16)
        y = x @ weight if style == "no_module" else layer(x)
        simdist.log(before=step)
        y.mean().backward()
    dist.all_reduce(weight.grad)
    with torch.no_grad():
        (weight.data if style in ("data", "hidden") else weight).sub_(weight.grad)
    if style == "hidden":
        weight.grad.data.zero_()
    else:
        weight.grad = None
    simdist.log(after=weight.sum() * 0 + step)
