"""Standard PyTorch setups for the methods under test.

The methods are DDP, DDP with the PowerSGD hook, and FSDP2, all with AdamW.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from analysis.fidelity.training.model import BATCH, ByteGPT, loss, make_data

LR = 1e-3
#: PowerSGD's rank, and the steps before it begins (the hook needs two, as DDP rebuilds its buckets in between)
RANK, START = 4, 2
#: Bucket size (MiB) that fits the whole model. With several small buckets the hook hangs on 4 gloo processes, probably
#: because ranks issue its chained reductions in different orders.
ONE_BUCKET = 25


def ddp(module: ByteGPT, world: int) -> nn.Module:
    """Wrap the model in DDP with default buckets (1 MiB first, then 25 MiB)."""
    return DistributedDataParallel(module)


def powersgd(module: ByteGPT, world: int) -> nn.Module:
    """Wrap the model in DDP with PyTorch's PowerSGD hook."""
    model = DistributedDataParallel(module, bucket_cap_mb=ONE_BUCKET)
    model.register_comm_hook(PowerSGDState(None, RANK, START), powerSGD_hook)
    return model


def fsdp(module: ByteGPT, world: int) -> nn.Module:
    """Apply ``fully_shard`` to every block and to the root module."""
    mesh = init_device_mesh("cpu", (world,))
    for block in module.blocks:
        fully_shard(block, mesh=mesh)
    fully_shard(module, mesh=mesh)
    return module


METHODS: dict[str, Callable[[ByteGPT, int], nn.Module]] = {"ddp": ddp, "powersgd": powersgd, "fsdp": fsdp}


@dataclass
class Training:
    """A wrapped model with its optimizer and one fixed batch."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    inputs: Tensor
    following: Tensor

    @classmethod
    def of(cls, method: str, rank: int, world: int) -> Training:
        torch.manual_seed(0)
        model = METHODS[method](ByteGPT(), world)
        inputs, following = (x[BATCH * rank : BATCH * (rank + 1)] for x in make_data().tensors)
        return cls(model, torch.optim.AdamW(model.parameters(), LR), inputs, following)

    def forward(self) -> Tensor:
        return loss(self.model(self.inputs), self.following)

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def step(self) -> None:
        self.forward().backward()
        self.update()
