"""A real training process with ``simdist.optim`` under DDP, launched on each host by :mod:`.measure`.

It trains every method with every number of buckets, and prints for each the steps' end times on the system-wide
clock, the bytes that this host sent per step, the median CPU seconds of the step's parts, and those of each step's
passes.
"""

from __future__ import annotations

import json
import statistics
import time
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from analysis.fidelity.overlap.cases import BATCH, BUCKETS, METHODS, ROLES
from analysis.fidelity.real_links.links import own_tx_bytes
from analysis.fidelity.training.model import ByteGPT, loss, make_data
from simdist._src.training.optimizers.config import OPTIMIZER
from simdist.optim import RuleOptimizer

#: The overlap starts in the second step, and DDP rebuilds its buckets there.
WARMUP = 3
STEPS = 5


def train(method: str, buckets: int) -> dict[str, Any]:
    """Return the measurements of one method and schedule."""
    torch.manual_seed(0)
    model = DistributedDataParallel(ByteGPT())
    optimizer = RuleOptimizer(
        model,
        OPTIMIZER.instantiate(METHODS[method]["optimizer"]),
        replicas=model,
        roles=ROLES,
        compression=METHODS[method].get("compression", {}).get("replicas"),
        buckets=buckets,
        one_hop=True,
    )
    first = dist.get_rank() * BATCH
    text, following = make_data()[first : first + BATCH]

    def step() -> dict[str, float]:
        process = time.process_time()
        start = time.thread_time()
        value = loss(model(text), following)
        middle = time.thread_time()
        value.backward()
        end = time.thread_time()
        optimizer.step()
        optimizer.zero_grad()
        # Buckets are updated in other threads, also during the backward pass.
        others = time.process_time() - process - (end - start)
        return {"forward": middle - start, "backward": end - middle, "optimizer": others}

    for _ in range(WARMUP):
        step()
    sent = own_tx_bytes()
    dist.barrier()
    ends = [time.perf_counter()]
    parts = []
    for _ in range(STEPS):
        parts.append(step())
        ends.append(time.perf_counter())
    dist.barrier()
    profile = {name: statistics.median(one[name] for one in parts) for name in parts[0]}
    return {
        "method": method,
        "buckets": buckets,
        "ends": ends,
        "tx_bytes": (own_tx_bytes() - sent) / STEPS,
        "profile": profile,
        "passes": [one["forward"] + one["backward"] for one in parts],
    }


if __name__ == "__main__":
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    print(json.dumps([train(*variant) for variant in product(METHODS, BUCKETS)]))
    dist.barrier()  # exiting early would cut off the other rank's last messages
    dist.destroy_process_group()
