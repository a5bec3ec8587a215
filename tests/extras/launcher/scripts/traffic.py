"""Runs each case as one step, on the device that the first argument names. Tensors have SIZE bytes."""

import sys

import torch
import torch.nn.functional as F

import simdist

SIZE = 4 * 2**16


def compress(x, error, *_):
    error.mul_(0.95).add_(x)


def select(x, error, indices, *_):
    error.scatter_(0, indices, x.gather(0, indices))


def write_only(x, error, *_):
    torch.zeros_like(x)
    error.copy_(x)
    error.copy_(1)
    torch.add(x, x[:1].expand_as(x), out=error)


def views(x, *_):
    torch.empty_like(x.view(2, -1).t().detach())


def eager_pass(x, error, indices, weight, *_):
    weight.sin().backward(x)


def compiled_pass(x, error, indices, weight, *_):
    torch.compile(torch.sin)(weight).backward(x)


def compiled_update(x, error, *_):
    torch.compile(lambda: error.add_(x.abs().max() * x))()


def dropout(x, error, indices, weight, *_):
    F.dropout(weight, 0.5).backward(x)


def update(x, error, indices, weight, *_):
    weight.grad = x
    torch.optim.SGD([weight], lr=0.1).step()


def offload(x, *_):
    x.to("cpu").mul_(2).to(x.device)


def load(x, *_):
    next(iter(torch.utils.data.DataLoader(x.view(2, -1), batch_size=2)))


CASES = (compress, select, write_only, views, eager_pass, compiled_pass, compiled_update, dropout, update, offload, load)

if __name__ == "__main__":
    device = sys.argv[1]
    tensors = [torch.ones(SIZE // 4, device=device) for _ in range(3)]
    indices = torch.arange(8, device=device)
    weight = tensors.pop().requires_grad_()
    simdist.log(end_step=True)
    for case in CASES:
        weight.grad = None
        case(*tensors, indices, weight)
        simdist.log(end_step=True)
