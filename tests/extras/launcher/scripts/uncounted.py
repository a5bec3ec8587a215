"""Three steps of collectives with unequal parts, after which each of four ranks hides a call that cannot be counted."""

import multiprocessing
import threading
from contextlib import suppress
from functools import partial

import torch
import torch.distributed as dist
from torch.distributed import rpc

import simdist

dist.init_process_group("gloo")
rank = dist.get_rank()
values = torch.randn(4, 2048, generator=torch.Generator().manual_seed(0))


def end_step(outputs, exact):
    simdist.log(end_step=True, error=(torch.cat(outputs) - torch.cat(exact)).abs().max())


# Rank 0 sees only equal parts, and rank 3 sends too little to be encoded.
splits = [[128, 128, 128, 128], [128, 0, 512, 256], [128, 0, 128, 384], [128, 1, 0, 0]]
parts = [x[: sum(row)].split(row) for x, row in zip(values, splits, strict=True)]
dist.all_to_all(outputs := [torch.empty(row[rank]) for row in splits], list(parts[rank]))
end_step(outputs, [sent[rank] for sent in parts])

sizes = [256, 512, 1280, 0]
dist.all_gather(outputs := [torch.empty(size) for size in sizes], values[0].split(sizes)[rank])
end_step(outputs, [values[0]])

sizes = [256, 512, 1024, 256]
dist.reduce_scatter(output := torch.empty(sizes[rank]), list(values[rank].split(sizes)))
end_step([output], [values.sum(0).split(sizes)[rank]])

dist.barrier()
with suppress(Exception):
    if rank < 2:
        send = partial(dist.send, torch.ones(1), 2)
        helper = (threading.Thread, multiprocessing.get_context("fork").Process)[rank](target=send)
        helper.start()
        helper.join()
    elif rank == 2:
        dist.ProcessGroupGloo(dist.HashStore(), 0, 1)
    else:
        rpc.init_rpc("worker", rank=0, world_size=1)
simdist.log(end_step=True)
