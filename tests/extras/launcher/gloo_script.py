"""A script that trains with FSDP2 and then DDP, and ends with plain collectives.

``gloo_script.py FOLDER`` is one launched rank. ``gloo_script.py FOLDER WORLD`` forks real gloo processes, which also
save their flight recorder's entries and run ``call_table``. Each rank writes ``FOLDER/RANK.json``.
"""

from __future__ import annotations

import faulthandler
import importlib
import json
import multiprocessing
import os
import pickle
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[3]))

import torch
import torch.distributed as dist

from analysis.fidelity.training.methods import Training
from tests.extras.launcher import call_table

METHODS = ("fsdp", "ddp")
#: Steps per method. DDP rebuilds its buckets in the second, and the last includes whatever follows training.
STEPS = 4
#: After this time, a real rank prints its stacks and exits. It needs about five seconds.
STALL_SECONDS = 80


def run_plain_collectives(rank: int, world: int) -> list[float]:
    """Return the outputs of collectives of several dtypes."""
    x = torch.arange(4.0 * world) + rank
    summed, largest, shared = x.double(), x.long(), x[:5].half()
    gathered, scattered, exchanged = torch.empty(world * len(x)), torch.empty(4), torch.empty_like(x)
    dist.all_reduce(summed)
    dist.all_reduce(largest, dist.ReduceOp.MAX, async_op=True).wait()  # type: ignore[union-attr]  # it is a member
    dist.broadcast(shared, src=1)
    call_table.all_gather_single(gathered, x)
    call_table.reduce_scatter_single(scattered, x)
    dist.all_to_all_single(exchanged, x)
    dist.barrier()
    return [float(value) for y in (summed, largest, shared, gathered, scattered, exchanged) for value in y]


def run_rank(folder: Path, rank: int, world: int, port: Any = None, finished: Any = None) -> None:
    """Run one rank. Real gloo ranks get a queue for the ``port`` of rank 0's store, and the barrier ``finished``."""
    if real := port is not None:
        faulthandler.dump_traceback_later(STALL_SECONDS, exit=True)
        store = dist.TCPStore("127.0.0.1", port.get() if rank else 0, is_master=rank == 0)
        port.put(store.port)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(store.port))
        dist.init_process_group("gloo", store=dist.PrefixStore("default_pg", store), rank=rank, world_size=world)
    else:
        dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=world)
    results: dict[str, Any] = {"losses": []}
    for method in METHODS:
        training = Training.of(method, rank, world)
        for _ in range(STEPS):
            loss = training.forward()
            loss.backward()
            training.update()
            results["losses"].append(loss.item())
    results["outputs"] = run_plain_collectives(rank, world)
    if real:
        c10d: Any = torch._C._distributed_c10d
        results["entries"] = pickle.loads(c10d._dump_fr_trace(includeStackTraces=False))["entries"]
        results["calls"] = call_table.run_calls(rank, real)
        finished.wait()
    (folder / f"{rank}.json").write_text(json.dumps(results), "utf-8")
    if real:
        # The teardown is not under test. It joins gloo's threads, which may still need the GIL to release a tensor.
        os._exit(0)
    dist.destroy_process_group()


def run_gloo(folder: Path, world: int) -> None:
    """Run all ranks on loopback; forked, because importing torch takes longer than what they do."""
    importlib.import_module("torch._dynamo")  # each rank's optimizer would import it
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TORCH_FR_BUFFER_SIZE="2000")
    fork = multiprocessing.get_context("fork")
    shared = (fork.SimpleQueue(), fork.Barrier(world))
    ranks = [fork.Process(target=run_rank, args=(folder, rank, world, *shared), daemon=True) for rank in range(world)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


if __name__ == "__main__":
    torch.set_num_threads(1)
    if len(sys.argv) > 2:
        run_gloo(Path(sys.argv[1]), int(sys.argv[2]))
    else:
        run_rank(Path(sys.argv[1]), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
