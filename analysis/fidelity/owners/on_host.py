"""Times the collectives with owners as ``simdist.optim`` sends them: ``on_host.py CHUNK_BYTES``."""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import torch
import torch.distributed as dist

from analysis.fidelity.real_links.links import own_tx_bytes
from simdist._src.extras.real_jobs.collectives import AxisGroups, run_program
from simdist._src.worker.program.transfer_labels import OWNER_OPS, Label, Owners
from simdist.program import Axis

REPEATS = 5


def measure(op: str, owners: int, chunk_bytes: int) -> dict[str, Any]:
    """Return the median seconds from the last start to the last end, and the mean frame bytes of all hosts."""
    even, owners_send = OWNER_OPS[op]
    axis = Axis.from_rank("shards", dist.get_world_size(), dist.get_rank(), Label(owners=Owners(owners, owners_send)))
    x = torch.ones(1 if even == "all_gather" else axis.label.count_receivers(axis.size), chunk_bytes // 4)
    dims = {"split_dim": -2, "concat_dim": -2} if even == "all_to_all" else {"dim": -2}
    assert dist.group.WORLD is not None
    groups = AxisGroups({"shards": dist.group.WORLD})
    times = torch.zeros(REPEATS, 2, dtype=torch.float64)
    before = own_tx_bytes()
    for row in times:
        dist.barrier()
        row[0] = time.monotonic()  # the hosts share one clock
        run_program(getattr(axis, even)(x, **dims), groups)
        row[1] = time.monotonic()
    dist.all_reduce(times, dist.ReduceOp.MAX)
    sent = torch.tensor(own_tx_bytes() - before)
    dist.all_reduce(sent)
    return {"op": op, "owners": owners, "seconds": times.diff().median().item(), "frame_bytes": int(sent) // REPEATS}


if __name__ == "__main__":
    dist.init_process_group("gloo")
    counts = range(1, dist.get_world_size())
    print(json.dumps([measure(op, owners, int(sys.argv[1])) for op in OWNER_OPS for owners in counts]))
    dist.barrier()
    dist.destroy_process_group()
