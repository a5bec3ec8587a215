"""Small asynchronous programs and the schedules that run them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, ClassVar

import torch
from torch import Tensor

from simdist._src.worker.program.program import Program, Report
from simdist.program import Worker, together
from simdist.program.random import normal
from simdist.schedules import Job, Schedule

# -- programs: one function each, run by every worker -----------------------------------------------------------------


async def token_ring(worker: Worker, rounds: int = 3) -> None:
    """A token of 1000 bytes goes round and counts its hops."""
    assert worker.index is not None
    on_wire = worker.labelled("pass", "token")
    before, behind = (worker.index - 1) % worker.count, (worker.index + 1) % worker.count
    token = torch.zeros(250)
    for _ in range(rounds):
        if worker.index == 0:
            await on_wire.send(behind, token + 1, tag="token", wait=False)
            token = (await worker.receive(before, tag="token")).tensor
        else:
            token = (await worker.receive(before, tag="token")).tensor
            await on_wire.send(behind, token + 1, tag="token", wait=False)
    worker.observe(hops=token[0])


async def in_order(worker: Worker) -> None:
    """A long message and two short ones: only another tag may overtake."""
    if worker.index == 0:
        await worker.send(1, torch.zeros(1000), tag="a", wait=False, note="long")
        await worker.send(1, torch.zeros(10), tag="a", wait=False, note="short")
        await worker.send(1, torch.zeros(10), tag="b", wait=False, note="other")
    elif worker.index == 1:
        worker.observe(notes=[(await worker.receive()).note for _ in range(3)])


async def race(worker: Worker) -> None:
    """Workers 1 to 3 send to worker 0, which takes what comes: 3 is early, 1 and 2 arrive together."""
    if worker.index == 0:
        worker.observe(sources=[(await worker.receive()).source for _ in range(3)])
        return
    if worker.index != 3:
        await worker.sleep(0.1)
    await worker.send(0, torch.zeros(250))


async def work_and_sleep(worker: Worker) -> None:
    await worker.compute(2.0)
    worker.observe(what="computed")
    await worker.sleep(0.5)
    worker.observe(what="slept")


async def overlapping(worker: Worker, wait: bool = False) -> None:
    """One second of transfer, one of computing."""
    if worker.index == 0:
        await worker.send(1, torch.zeros(250_000), wait=wait)
        await worker.compute(1.0)
        worker.observe(what="sender done")
    else:
        await worker.receive(0)
        worker.observe(what="received")


async def changed_after_sending(worker: Worker) -> None:
    """The sender goes on and writes into the tensor that is still on its way."""
    if worker.index == 0:
        x = torch.ones(250)
        await worker.send(1, x, wait=False)
        x.zero_()
        await worker.sleep(1.0)
    elif worker.index == 1:
        worker.observe(got=(await worker.receive(0)).tensor.sum())


async def meet(worker: Worker) -> None:
    """Every collective, on workers that come at different times."""
    assert worker.index is not None
    await worker.sleep(0.25 * worker.index)
    x, mesh = drawn(worker.index), worker.labelled("meet", "x").mesh
    results = [
        await mesh.workers.sum(x),
        await mesh.shards.mean(x),
        await mesh.shards.all_gather(x, -1),
        await mesh.shards.reduce_scatter(x, -1),
        await mesh.replicas.all_to_all(x, split_dim=-1, concat_dim=-2),
        await mesh.workers.broadcast(x, root=worker.count - 1),
    ]
    worker.observe(values=[result.tolist() for result in results])


def drawn(worker: int) -> Tensor:
    return normal((2, 12), 0, "meet", worker).float()


async def measuring(worker: Worker) -> None:
    if worker.index == 0:
        await worker.sleep(0.5)
    total = await worker.mesh.measuring().workers.sum(torch.ones(1000))
    worker.observe(total=total[0])


async def receive_and_compute(worker: Worker) -> None:
    """What is asked together is in flight together."""
    if worker.index == 0:
        await worker.send(1, torch.zeros(250_000), wait=False)
        return
    message, _ = await together(worker.receive(0), worker.compute(1.5))
    worker.observe(source=message.source)


async def other_size(worker: Worker) -> None:
    await worker.labelled("meet", "x").mesh.workers.sum(torch.ones(10 if worker.index != 1 else 20))


async def other_shape(worker: Worker) -> None:
    await worker.labelled("meet", "x").mesh.workers.sum(torch.ones((2, 5) if worker.index != 1 else (10,)))


async def other_op(worker: Worker) -> None:
    axis = worker.labelled("meet", "x").mesh.workers
    await (axis.sum(torch.ones(12)) if worker.index != 1 else axis.all_gather(torch.ones(4), -1))


async def nobody_there(worker: Worker) -> None:
    await worker.send(7, torch.ones(1))


async def user_mistake(worker: Worker) -> None:
    await worker.sleep(0.1)
    if worker.index == 1:
        raise ZeroDivisionError("a mistake of the user")


async def stuck(worker: Worker) -> None:
    """Three workers that wait for each other in three ways; worker 3 has long ended."""
    if worker.index == 0:
        await worker.labelled("push", "x").send(3, torch.ones(250), wait=False)
        await worker.receive(1, tag="go")
    elif worker.index == 1:
        await worker.labelled("meet", "x").mesh.workers.sum(torch.ones(3))
    elif worker.index == 2:
        await worker.receive()


class Talk(Schedule):
    """A schedule of the user's: every worker runs the function of this file that ``program`` names."""

    name: str = "talk"
    program_name: str
    uniform: ClassVar[bool] = False
    timeless: ClassVar[bool] = False

    def program(self, job: Job) -> TalkProgram:
        return TalkProgram(globals()[self.program_name])


class TalkProgram(Program):
    """One step: what the function says."""

    def __init__(self, function: Callable[[Worker], Coroutine[Any, Any, None]]) -> None:
        self.function = function

    async def start(self, worker: Worker) -> None:
        return None

    async def step(self, worker: Worker, state: None, step: int) -> tuple[None, Report]:
        await self.function(worker)
        return None, {}

    async def parameters(self, worker: Worker, state: None) -> dict[str, Tensor] | None:
        return {"x": torch.ones(2)} if worker.index == 0 else None


class Chatting(Schedule):
    """Four steps with a bit of everything, at different times; ``anybody``: whose message comes first is taken."""

    name: str = "chatting"
    uniform: ClassVar[bool] = False
    timeless: ClassVar[bool] = False
    anybody: bool = True

    def program(self, job: Job) -> ChatProgram:
        return ChatProgram(self.anybody)


class Patient(Chatting):
    """The same, where no value depends on time."""

    name: str = "patient"
    timeless: ClassVar[bool] = True
    anybody: bool = False


class ChatProgram(Program):
    def __init__(self, anybody: bool) -> None:
        self.anybody = anybody

    async def start(self, worker: Worker) -> Tensor:
        assert worker.index is not None
        return drawn(worker.index)

    async def step(self, worker: Worker, state: Tensor, step: int) -> tuple[Tensor, Report]:
        assert worker.index is not None
        x, hop = state, (step - 1) % (worker.count - 1) + 1
        await worker.compute(0.01 * (worker.index + 1))
        to, source = (worker.index + hop) % worker.count, (worker.index - hop) % worker.count
        await worker.labelled("push", "x").send(to, x, tag=str(step), wait=step % 2 == 0, note=(step, "é"))
        message = await worker.receive(None if self.anybody else source, tag=str(step))
        x = x + 0.3 * message.tensor
        x = x - 0.1 * await worker.labelled("meet", "x").mesh.workers.mean(x)
        loss = await worker.mesh.measuring().workers.mean(x.norm())
        worker.observe(check=x.sum(), note=message.note[0], worker=worker.index)
        reports = worker.index == 0 or not self.anybody
        return x, {"train_loss": loss, "lr": 0.5} if reports else {}

    async def parameters(self, worker: Worker, state: Tensor) -> dict[str, Tensor] | None:
        return {"x": state} if worker.index == 0 else None
