"""Time gloo collectives on one emulated host, using the system-wide clock that all hosts share.

The arguments are a JSON list of [op, payload_bytes, repeats, late] and, optionally, the idle seconds before each
repeat. Host 0 starts ``late`` seconds after the others, or before them if negative. Prints a JSON list of ``Seen``.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypedDict

import torch
import torch.distributed as dist

from analysis.fidelity.real_links.links import own_tx_bytes

#: Untimed repeats that let TCP windows and buffers grow.
WARM_UP = 2
#: The ``late`` value (s) used by :mod:`.measure`. Real ranks never start together, and skew makes gloo's two-host
#: all-gather take 1.5 times as long (see docs/collectives.md).
LATE = 0.003
#: Default lead time (s) before the agreed start, so that every host learns of it and the links drain.
AHEAD = 0.03
#: this script
HERE = Path(__file__)


class Seen(TypedDict):
    """One host's measurements of a case: timestamps in seconds, and means over repeats."""

    starts: list[float]
    ends: list[float]
    tx_bytes: float
    cpu_seconds: float


def main() -> None:
    cases: list[tuple[str, int, int, float]] = json.loads(sys.argv[1])
    ahead = float(sys.argv[2]) if len(sys.argv) > 2 else AHEAD
    dist.init_process_group("gloo")
    gc.disable()  # garbage collection would distort the timings
    _seen(lambda: None, 3, 0.0, ahead)
    meeting = _seen(lambda: None, 3, 0.0, ahead)["tx_bytes"]
    found = []
    for op, payload_bytes, repeats, late in cases:
        seen = _seen(_operation(op, payload_bytes), repeats, late, ahead)
        seen["tx_bytes"] -= meeting
        found.append(seen)
    dist.destroy_process_group()
    print(json.dumps(found))


def _seen(operation: Callable[[], object], repeats: int, late: float, ahead: float) -> Seen:
    starts, ends = [], []
    sent, busy = own_tx_bytes(), 0.0
    for _ in range(WARM_UP + repeats):
        _meet(late, ahead)
        used = time.process_time()
        starts.append(time.perf_counter())
        operation()
        ends.append(time.perf_counter())
        busy += time.process_time() - used
    _meet(0.0, ahead)  # wait until all outgoing data has been sent
    each = WARM_UP + repeats
    sent = own_tx_bytes() - sent
    return {"starts": starts[WARM_UP:], "ends": ends[WARM_UP:], "tx_bytes": sent / each, "cpu_seconds": busy / each}


def _meet(late: float, ahead: float) -> None:
    """Wait until the latest start time that any host proposes, plus this host's delay."""
    instant = torch.tensor([time.perf_counter() + ahead], dtype=torch.float64)
    dist.all_reduce(instant, op=dist.ReduceOp.MAX)
    own = max(0.0, late if dist.get_rank() == 0 else -late)
    time.sleep(max(0.0, instant.item() + own - time.perf_counter()))


def _operation(op: str, payload_bytes: int) -> Callable[[], object]:
    whole = torch.ones(payload_bytes // 4)
    part = torch.ones(payload_bytes // 4 // dist.get_world_size())
    other = torch.empty_like(whole)
    first = dist.get_rank() == 0
    operations: dict[str, Callable[[], object]] = {
        "send": lambda: dist.send(whole, 1) if first else dist.recv(whole, 0),
        "all_reduce": lambda: dist.all_reduce(whole, op=dist.ReduceOp.MAX),
        "all_gather": lambda: dist.all_gather_into_tensor(whole, part),
        "reduce_scatter": lambda: dist.reduce_scatter_tensor(part, whole, op=dist.ReduceOp.MAX),
        "broadcast": lambda: dist.broadcast(whole, 0),
        "all_to_all": lambda: dist.all_to_all_single(other, whole),
        "exchange": lambda: _exchange(whole, other),
    }
    return operations[op]


def _exchange(whole: torch.Tensor, other: torch.Tensor) -> None:
    """Exchange messages between two hosts, posting the send first as most programs do."""
    peer = 1 - dist.get_rank()
    sending, receiving = dist.isend(whole, peer), dist.irecv(other, peer)
    for work in (receiving, sending):
        assert work is not None
        work.wait()


if __name__ == "__main__":
    main()
