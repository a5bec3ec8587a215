"""A loop whose steps repeat, apart from the ways in which its arguments make some differ."""

import sys

import torch
import torch.distributed as dist
from torch import nn

import simdist

STEPS = 28
ODD_STEP = 10
step = 0
modes_in_forward = []
modes_in_backward = []


class Probe(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.view_as(x)

    @staticmethod
    def backward(context, gradient):
        modes_in_backward.append(torch._C._len_torch_dispatch_stack())
        if "matmul" in sys.argv and step == ODD_STEP:
            gradient @ gradient.mT
        if "elementwise" in sys.argv and step >= ODD_STEP:
            gradient.abs()
        return gradient


class Gate(nn.Module):
    def forward(self, x):
        modes_in_forward.append(torch._C._len_torch_dispatch_stack())
        if "read" in sys.argv and torch.tensor(step) == ODD_STEP:
            x.detach().abs()
        if "select" in sys.argv:
            x.detach().flatten()[torch.arange(x.numel()) < (step == ODD_STEP)].abs()
        return x.cos() if "activation" in sys.argv and step == ODD_STEP else x


def send_late_half(state, bucket):
    if step >= ODD_STEP:
        bucket.buffer().half()
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda done: done.value()[0])


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.LayerNorm(8), Gate(), nn.Linear(8, 8))
    model = nn.parallel.DistributedDataParallel(layers)
    if "hook" in sys.argv:
        model.register_comm_hook(None, send_late_half)
    optimizer = torch.optim.AdamW(model.parameters())
    if "counted" in sys.argv:  # a mode of the script keeps the launch's mode in place
        torch.utils._python_dispatch.BaseTorchDispatchMode().__enter__()
    for step in range(STEPS):
        for _ in range(2):
            y = model(input=torch.ones(2, 6 if step == ODD_STEP + 2 else 4, 8))
            y = (y @ y.mT).softmax(-1) @ y
            loss = Probe.apply(y.sin() if step == ODD_STEP + 4 else y).sum()
            loss.backward()
        if step == ODD_STEP + 6:
            layers[0].weight.grad = None
        optimizer.step()
        optimizer.zero_grad()
        simdist.log(loss=loss, modes=modes_in_backward[-1], forward_modes=modes_in_forward[-1])
