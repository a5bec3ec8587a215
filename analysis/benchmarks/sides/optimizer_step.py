"""Measure the CPU time and the memory of an optimizer on two gloo ranks, apart from the model's own.

Usage: ``python -m analysis.benchmarks.sides.optimizer_step OPTIMIZER WIDTH DEPTH FOLDER``
"""

from __future__ import annotations

import ctypes
import json
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # the first optimizer would import it in each rank
import torch.distributed as dist
from torch import Tensor, nn

from analysis.benchmarks.case import WARM_UP
from simdist.optim import OrthDion

RANKS = 2
RANK_FRACTION = 1 / 8
STEPS = WARM_UP + 4
TOKENS = 16
_M_MMAP_THRESHOLD = -3


class Block(nn.Module):
    """The weights of a Llama block, applied to each token on its own."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norms = nn.ModuleList(nn.RMSNorm(width) for _ in range(2))
        self.attention = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(4)))
        self.gate = nn.Linear(width, 3 * width, bias=False)
        self.up = nn.Linear(width, 3 * width, bias=False)
        self.down = nn.Linear(3 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.norms[0](x))
        normed = self.norms[1](x)
        result: Tensor = x + self.down(nn.functional.silu(self.gate(normed)) * self.up(normed))
        return result


def build_dion(model: nn.Sequential) -> torch.optim.Optimizer:
    """Return microsoft/dion's optimizer, with AdamW for the same parameters as ours."""
    dion = import_module("dion")  # not a dependency
    matrices = {param for param in model[1:-1].parameters() if param.ndim == 2}
    groups = [
        {"params": [param for param in model.parameters() if param in matrices]},
        {"params": [param for param in model.parameters() if param not in matrices], "algorithm": "adamw", "lr": 1e-3},
    ]
    optimizer: torch.optim.Optimizer = dion.Dion(groups, dist.group.WORLD, rank_fraction=RANK_FRACTION, weight_decay=0)
    return optimizer


def build_adamw(model: nn.Sequential) -> torch.optim.Optimizer:
    """Return PyTorch's AdamW in its default form for GPUs, on gradients that are averaged in place."""

    def average(*_: Any) -> None:
        for param in model.parameters():
            assert param.grad is not None
            dist.all_reduce(param.grad.div_(RANKS))

    optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
    optimizer.register_step_pre_hook(average)
    return optimizer


OPTIMIZERS: dict[str, Callable[[nn.Sequential], torch.optim.Optimizer]] = {
    "adamw": build_adamw,
    "dion": build_dion,
    "simdist": lambda model: OrthDion(model, replicas=model, lr=0.01, rank_fraction=RANK_FRACTION),
    "buckets": lambda model: OrthDion(model, replicas=model, lr=0.01, rank_fraction=RANK_FRACTION, buckets=4),
}


def read_memory(key: str) -> int:
    """Return a size in ``/proc/self/status``, in bytes."""
    lines = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith(key))


def measure(name: str, width: int, depth: int) -> None:
    """Train one rank, and print the results on the first."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    vocabulary = 8 * width
    blocks = [Block(width) for _ in range(depth)]
    model = nn.Sequential(nn.Embedding(vocabulary, width), *blocks, nn.Linear(width, vocabulary, bias=False))
    torch.manual_seed(rank)

    def time_step(step: Callable[[], Any]) -> float:
        began = time.process_time()
        model.zero_grad(set_to_none=False)
        # Enough tokens would take most of the time, so noise gives the gradients their full rank.
        tokens = torch.randint(vocabulary, (TOKENS,))
        nn.functional.cross_entropy(model(tokens), tokens.roll(1)).backward()
        step()
        return time.process_time() - began

    for param in model.parameters():
        param.register_hook(lambda grad: grad + torch.rand_like(grad).sub_(0.5).mul_(1e-3))
    passes = statistics.median(time_step(lambda: None) for _ in range(STEPS))
    torch.linalg.qr(torch.randn(width, 8))  # loads LAPACK
    before = read_memory("VmRSS")
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")  # resets the peak
    optimizer = OPTIMIZERS[name](model)
    seconds = [time_step(optimizer.step) - passes for _ in range(STEPS)]
    weights = sum(param.nbytes for param in model.parameters())
    if rank == 0:
        print(json.dumps({"step_seconds": seconds, "added_bytes": read_memory("VmHWM") - before, "weights": weights}))


def run_ranks(work: Callable[[], None], folder: Path) -> None:
    """Call ``work`` on both ranks, which meet in ``folder``, and exit."""

    def join_and_work(rank: int) -> None:
        dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=RANKS)
        work()
        dist.destroy_process_group()

    ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 2**15)  # freed tensors then leave the resident set
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    os.environ["TORCHDYNAMO_DISABLE"] = "1"  # microsoft/dion compiles for GPUs, and ours does not
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=join_and_work, args=(rank,)) for rank in range(RANKS)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    sys.exit(any(process.exitcode for process in ranks))


if __name__ == "__main__":
    run_ranks(partial(measure, sys.argv[1], int(sys.argv[2]), int(sys.argv[3])), Path(sys.argv[4]))
