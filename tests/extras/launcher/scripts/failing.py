"""Trains for two steps and then fails as ``sys.argv[2]`` says. Every process id is written to ``sys.argv[1]``."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.Linear(2, 2)
child = subprocess.Popen(["sleep", "600"])
for pid in (os.getpid(), os.getppid(), child.pid):
    Path(sys.argv[1], str(pid)).touch()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    model(torch.ones(2)).sum().backward()
    if step == 2 and sys.argv[2] == "crash" and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 2 and sys.argv[2] == "crash" and rank == 2:
        raise ValueError("bad batch")
    dist.all_reduce(model.weight.grad if step < 2 or rank != 1 else model.bias.grad)
    optimizer.step()
