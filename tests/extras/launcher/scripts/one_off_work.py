"""Looks up a CUDA binding, and multiplies matrices of ``SIZE`` rows every ``PERIOD`` steps. Usage: ``SIZE PERIOD``."""

import sys

import torch

from simdist._src.base.errors import ProgramError

get_stream = torch._C._cuda_getCurrentRawStream
try:
    get_stream(0)
except RuntimeError if "_cuda_getCurrentRawStream" in vars(torch._C) else ProgramError:  # a CUDA build has its own
    torch._C._cuda_clearCublasWorkspaces()
else:
    raise AssertionError("only a GPU has streams")
assert not hasattr(torch._C, "_no_such_binding")

model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(12):
    model(torch.ones(8)).sum().backward()
    if step % int(sys.argv[2]) == 0:
        torch.ones(int(sys.argv[1]), 1024) @ torch.ones(1024, 1024)
    optimizer.step()
