"""A loop without modules that logs at every point of an iteration, and takes three steps with each optimizer."""

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Partial, init_device_mesh

import simdist


class Renamed(torch.optim.AdamW):
    pass


class Delegating(torch.optim.AdamW):
    def step(self):
        super().step()


dist.init_process_group("gloo")
partial = DTensor.from_local(torch.tensor(dist.get_rank() + 1.0), init_device_mesh("cpu", (2,)), [Partial()])
weights = [torch.zeros(8, requires_grad=True) for _ in range(4)]
optimizers = [kind(weights) for kind in (torch.optim.AdamW, Renamed, Delegating)]
for step in range(1, 10):
    rare = None if step % 3 else step
    simdist.log(first=step)
    loss = (torch.cat(weights) - 1).square().sum()
    simdist.log(loss=step, rare_before=rare)
    (loss / 2).backward()
    optimizers[(step - 1) // 3].step()
    simdist.log(last=step - 1, rare_after=rare, total=partial if step < 5 else None)
    simdist.log(last=step + 1)
    simdist.log(evaluated=weights[0].sum() * 0 + step)
