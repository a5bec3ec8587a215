"""A ``torch.distributed`` script that runs unchanged under torchrun and ``simdist launch``.

``distributed_script.py METHOD STEPS STORE PID`` trains the GPT of the fidelity experiments. Rank 0 prints its step
times and losses, and the memory of all descendants of the process ``PID``.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

import torch.distributed as dist

from analysis.benchmarks.sides.report import report, sum_descendant_pss
from analysis.fidelity.training.methods import Training


def main(method: str, steps: int, store: str, ancestor: int) -> None:
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=world)
    training = Training.of(method, rank, world)
    seconds, losses = [], []
    for _ in range(steps):
        began = time.perf_counter()
        loss = training.forward()
        loss.backward()  # type: ignore[no-untyped-call]  # torch leaves it without types
        training.update()
        losses.append(loss.item())
        seconds.append(time.perf_counter() - began)
    # Reading the memory map takes time, so it is done once, while all ranks hold the activations of a forward pass.
    loss = training.forward()
    dist.barrier()
    if rank == 0:
        report(step_seconds=seconds, losses=losses, pss_bytes=sum_descendant_pss(ancestor))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
