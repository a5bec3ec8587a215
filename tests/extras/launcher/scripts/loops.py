"""Training loops whose steps are hard to see. Each runs four iterations, and logs its index in every one."""

import threading
from contextlib import suppress

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel

import simdist

WIDTH, BATCH, STEPS, DELAYED = 16, 4, 4, 10**6


class Augmented(torch.utils.data.Dataset):
    def __len__(self):
        return 2 * BATCH

    def __getitem__(self, index):
        return nn.Dropout(0.1)(torch.ones(WIDTH))


def build(kind=torch.optim.SGD, **options):
    model = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, WIDTH, bias=False))
    optimizer = kind(model.parameters(), lr=0.01, **options)

    def closure(factor=1.0):
        optimizer.zero_grad()
        loss = model(torch.ones(BATCH, WIDTH)).square().mean() * factor
        loss.backward()
        return loss

    return model, optimizer, closure


def without_modules():
    weight = torch.ones(WIDTH, WIDTH, requires_grad=True)
    inner, outer = (torch.optim.SGD([weight], lr=0.01) for _ in range(2))
    for _ in range(STEPS):
        yield
        (torch.ones(BATCH, WIDTH) @ weight).sum().backward()
        inner.step()
        outer.step()


def with_closure():
    _, optimizer, closure = build(torch.optim.AdamW)
    for _ in range(STEPS):
        yield optimizer.step(closure=closure)


def with_repeated_closure():
    _, optimizer, closure = build(torch.optim.LBFGS, max_iter=3, max_eval=9)
    for _ in range(STEPS):
        yield optimizer.step(closure)


def with_failing_update():
    _, optimizer, closure = build()
    for _ in range(STEPS):
        with suppress(ZeroDivisionError):
            optimizer.step(lambda: 1 / 0)
        yield optimizer.step(closure)


def with_skipped_updates():
    (_, optimizer, closure), scaler = build(), torch.GradScaler("cpu")
    for factor in (1.0, torch.inf, torch.inf, 1.0):
        closure(scaler.scale(torch.tensor(factor)))
        scaler.step(optimizer)
        yield scaler.update()


def with_loader_workers():
    _, optimizer, closure = build()
    for _ in range(2):
        for _ in torch.utils.data.DataLoader(Augmented(), BATCH, num_workers=1):
            closure()
            optimizer.step()
            (prefetch := threading.Thread(target=lambda: Augmented()[0])).start()
            yield prefetch.join()


def with_fsdp1():
    model = FullyShardedDataParallel(nn.Linear(WIDTH, WIDTH, bias=False), device_id=torch.device("cpu"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(STEPS):
        model(torch.ones(BATCH, WIDTH)).sum().backward()
        model.clip_grad_norm_(1.0)
        yield optimizer.step()


def with_delayed_future():
    model = nn.Linear(WIDTH, WIDTH)
    optimizer, rank = torch.optim.SGD(model.parameters(), lr=0.01), dist.get_rank()
    for step in range(STEPS):
        model(torch.ones(BATCH, WIDTH)).sum().backward()
        optimizer.step()
        if step == 0:
            future = dist.all_reduce(torch.ones(DELAYED), async_op=True).get_future().then(lambda done: done.value())
            message = (dist.irecv if rank else dist.isend)(torch.ones(1), 1 - rank)
        if step == 2:
            future.wait()
            message.wait()
        yield


def bypassing_modules():
    model, optimizer, _ = build()
    model.module(torch.ones(WIDTH))
    for _ in range(STEPS):
        model.module.forward(torch.ones(BATCH, WIDTH)).sum().backward()
        yield optimizer.step()


LOOPS = (
    *(without_modules, with_closure, with_repeated_closure, with_failing_update),
    *(with_skipped_updates, with_loader_workers, with_fsdp1, with_delayed_future, bypassing_modules),
)

if __name__ == "__main__":
    dist.init_process_group("gloo")
    for index, loop in enumerate(LOOPS):
        for _ in loop():
            simdist.log(loop=index)
