"""Averages a tensor in a second thread in every step. The arguments are its length, and how the ranks behave."""

import sys
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

length = int(sys.argv[1])
style = sys.argv[2]
dist.init_process_group("gloo")
rank = dist.get_rank()
workers = dist.get_world_size()
group = dist.new_group()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8, bias=False))
optimizer = torch.optim.SGD(model.parameters())


def report(step):
    values = torch.full((length,), float(step))
    dist.all_reduce(values, group=group, async_op=True).get_future().wait()
    assert values[0] == workers * step
    dist.broadcast(values, workers // 2, group=group)


with ThreadPoolExecutor(1) as pool:
    pending = []
    for step in range(5):
        model(torch.ones(2, 8)).sum().backward()
        optimizer.step()
        if style == "main" and rank == 0:
            report(step)
        elif style == "main":
            # If this thread blocked in the next step first, the launch would report a deadlock instead of a mismatch.
            pool.submit(report, step).result()
        elif style != "absent" or rank == 0:
            pending.append(pool.submit(report, step))
    for future in pending:
        future.result()
