"""A ``torch.distributed`` script that runs unchanged under torchrun and ``simdist launch``.

``distributed_script.py METHODS STEPS STORE PID`` trains the GPT of the fidelity experiments with each method of a
comma-separated list. Rank 0 prints its step times and losses, and the memory of all descendants of process ``PID``.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[3]))

import torch.distributed as dist

from analysis.benchmarks.sides.report import report, sum_descendant_pss
from analysis.fidelity.training.methods import Training


def train(method: str, steps: int, ancestor: int) -> dict[str, Any]:
    """Return this rank's step times and losses, and on rank 0 the memory."""
    training = Training.of(method, dist.get_rank(), dist.get_world_size())
    seconds, losses = [], []
    for _ in range(steps):
        began = time.perf_counter()
        loss = training.forward()
        loss.backward()
        training.update()
        losses.append(loss.item())
        seconds.append(time.perf_counter() - began)
    # Reading the memory map takes time, so it is done once, while all ranks hold the activations of a forward pass.
    loss = training.forward()
    dist.barrier()
    pss = sum_descendant_pss(ancestor) if dist.get_rank() == 0 else None
    dist.barrier()
    return {"step_seconds": seconds, "losses": losses, "pss_bytes": pss}


def main(methods: list[str], steps: int, store: str, ancestor: int) -> None:
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=world)
    results = {method: train(method, steps, ancestor) for method in methods}
    if rank == 0:
        report(losses=[loss for result in results.values() for loss in result["losses"]], **results)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1].split(","), int(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
