"""Methods of each documented kind, written with the public API as a user would. None of them is in the catalog.

Those that name a published method imitate its pattern of communication. They are not checked against its paper or code.
"""

from dataclasses import replace
from typing import Any, NamedTuple

import torch

from simdist.aggregation import Compression
from simdist.codecs import Codec
from simdist.optimizers import SGD, Rule
from simdist.program import Handle, StepPattern, together
from simdist.schedules import LocalProgram, LocalSchedule, Outer, WorkerState
from simdist.settings import NonNegativeInt, PositiveInt


class State(NamedTuple):
    trained: WorkerState
    outer: Any = None
    handle: Handle | list[Handle] | None = None
    sent: Any = None


class Rounds(LocalSchedule):
    every: PositiveInt = 3

    @property
    def cycle(self):
        return self.every


class RoundsProgram(LocalProgram):
    def __init__(self, job, settings):
        super().__init__(job, settings)
        self.settings = settings

    async def start(self, worker):
        return State(await self.replica.start(worker.within("shards")))


async def average(worker, shards):
    replicas = worker.labelled("outer_sync", "params").mesh.replicas
    means = await together(*(replicas.mean(x, wire="params") for x in shards.values()))
    return dict(zip(shards, means, strict=True))


class EagerDiLoCo(Rounds):
    """Modeled on eager updates: the other replicas' outer gradients arrive one round late."""

    name: str = "eager"
    is_declared: bool = False

    def find_step_pattern(self, mesh, steps):
        return StepPattern(self.every, startup=self.every * self.is_declared)

    def averages(self, axis, job):
        return replace(job, rule=SGD(lr=0.5)) if axis == "replicas" else super().averages(axis, job)

    def program(self, job):
        return EagerProgram(job, self)


class EagerProgram(RoundsProgram):
    def __init__(self, job, settings):
        super().__init__(job, settings)
        self.outer = Outer(settings.averages("replicas", job), self.replica)

    async def start(self, worker):
        outer = await self.outer.start(worker)
        return State(outer.trained, outer._replace(trained=None))

    async def synchronize(self, worker, state, step):
        if step % self.settings.every:
            return state
        outer = state.outer._replace(trained=state.trained)
        own = self.outer.change(outer, self.get_shards(state))
        share = 1 / worker.mesh.replicas.size
        gradient = {name: share * x for name, x in own.items()}
        if state.handle is not None:
            earlier, mean = await state.handle.wait()
            outer = outer._replace(memories=earlier.memories)
            gradient = {name: x + mean[name] - share * state.sent[name] for name, x in gradient.items()}
        handle = await worker.begin(self.outer.mean(worker, outer, step))
        outer = await self.outer.apply(worker, outer, gradient)
        return State(outer.trained, outer._replace(trained=None), handle, own)


class StaleAverage(Rounds):
    """Local SGD whose average corrects the replicas ``delay`` rounds later."""

    name: str = "stale_average"
    delay: NonNegativeInt = 2

    def program(self, job):
        return StaleProgram(job, self)


class StaleProgram(RoundsProgram):
    async def start(self, worker):
        return (await super().start(worker))._replace(handle=[])

    async def synchronize(self, worker, state, step):
        number, rest = divmod(step, self.settings.every)
        if rest:
            return state
        shards = self.get_shards(state)

        async def find_correction():
            return {name: x - shards[name] for name, x in (await average(worker, shards)).items()}

        handles = [*state.handle, await worker.begin(find_correction(), tag=number % (self.settings.delay + 1))]
        if len(handles) > self.settings.delay:
            correction = await handles.pop(0).wait()
            state = self.replace_shards(state, {name: x + 0.1 * correction[name] for name, x in shards.items()})
        return state._replace(handle=handles)


class DreamDDP(Rounds):
    """Modeled on DreamDDP: each step averages other layers, so that all are averaged once per round."""

    name: str = "dream_ddp"

    def program(self, job):
        return DreamProgram(job, self)


class DreamProgram(RoundsProgram):
    async def synchronize(self, worker, state, step):
        due = dict([*self.get_shards(state).items()][step % self.settings.every :: self.settings.every])
        return self.replace_shards(state, await average(worker, due)) if due else state


class TakingTurns(LocalSchedule):
    """Every ``every`` steps, the replicas average one parameter, in turn. It declares no cycle."""

    name: str = "taking_turns"
    every: PositiveInt = 3

    def program(self, job):
        return TurnsProgram(job, self)


class TurnsProgram(RoundsProgram):
    async def synchronize(self, worker, state, step):
        number, rest = divmod(step, self.settings.every)
        if rest:
            return state
        shards = [*self.get_shards(state).items()]
        return self.replace_shards(state, await average(worker, dict([shards[number % len(shards)]])))


class LateGossip(Rounds):
    """Each replica sends its model to the next in a ring, which mixes it in ``delay`` rounds later."""

    name: str = "late_gossip"
    delay: NonNegativeInt = 1
    queued: bool = True

    uniform = False
    supports_stages = False

    def program(self, job):
        return LateGossipProgram(job, self)


class LateGossipProgram(RoundsProgram):
    def get_tag(self, number):
        return "model"

    async def synchronize(self, worker, state, step):
        number, rest = divmod(step, self.settings.every)
        if rest:
            return state
        shards = self.get_shards(state)
        flat = torch.cat([x.flatten() for x in shards.values()])
        after, before = ((worker.index + hop * worker.mesh.shards.size) % worker.count for hop in (1, -1))
        await worker.send(after, flat, tag=self.get_tag(number), wait=False, queued=self.settings.queued)
        if number <= self.settings.delay:
            return state
        message = await worker.receive(before, tag=self.get_tag(number - self.settings.delay))
        parts = ((flat + message.tensor) / 2).split([x.numel() for x in shards.values()])
        mixed = {name: part.view_as(x) for (name, x), part in zip(shards.items(), parts, strict=True)}
        return self.replace_shards(state, mixed)


class Memory(NamedTuple):
    residual: torch.Tensor
    selection: torch.Tensor
    calls: torch.Tensor | None = None


class GreedyLore(Compression):
    """Modeled on GreedyLore: a dense step renews the basis, and the others send its best ``rank`` vectors."""

    name: str = "greedy_lore"
    rank: PositiveInt = 1
    every: PositiveInt = 5
    warmup: NonNegativeInt = 0
    is_declared: bool = False

    axes = ("replicas",)
    residuals = ("residual",)

    @property
    def step_pattern(self):
        return StepPattern(self.every, self.warmup) if self.is_declared else StepPattern()

    def takes(self, shape):
        return len(shape) == 2

    def init(self, link, x):
        return Memory(torch.zeros_like(x), torch.eye(len(x), dtype=x.dtype, device=x.device))

    async def mean(self, x, state, link):
        residual, basis, _ = state
        corrected = x + residual
        if link.step <= self.warmup or link.step % self.every == 0:
            mean = await link.axis.mean(corrected)
            return mean, Memory(torch.zeros_like(x), torch.linalg.svd(mean).U)
        scores = await link.axis.mean(basis.mT @ corrected.sum(-1))
        chosen = basis[:, scores.abs().topk(min(self.rank, len(x))).indices]
        own = chosen.mT @ corrected
        return chosen @ await link.axis.mean(own), Memory(corrected - chosen @ own, basis)


class Radius(Compression):
    """Modeled on Radius: after a dense warm-up, all replicas reuse the top-k indices of a periodic dense step."""

    name: str = "radius"
    every: PositiveInt = 4
    warmup: NonNegativeInt = 6

    axes = ("replicas",)
    residuals = ("residual",)

    def init(self, link, x):
        return Memory(x.new_zeros(x.numel()), torch.arange(max(1, x.numel() // 8), device=x.device), torch.tensor(0))

    async def mean(self, x, state, link):
        residual, indices, count = state
        corrected = x.flatten() + residual
        if count < self.warmup or count % self.every == 0:
            mean = await link.axis.mean(corrected)
            return mean.view_as(x), Memory(torch.zeros_like(mean), mean.abs().topk(len(indices)).indices, count + 1)
        mean = torch.zeros_like(corrected).scatter(0, indices, await link.axis.mean(corrected[indices]))
        return mean.view_as(x), Memory(corrected.scatter(0, indices, 0.0), indices, count + 1)


class LionCub(Rule):
    """Modeled on Lion Cub: replicas vote with the signs of their updates, and seldom average their momenta."""

    name: str = "lion_cub"
    every: PositiveInt = 4

    def syncs_replicas(self, shape, mesh):
        return True

    def init(self, stack, x, worker):
        return torch.zeros_like(x), stack.counter(x)

    async def update(self, stack, x, grad, state, lr, worker):
        momentum, count = state
        replicas = worker.mesh.replicas
        votes = await replicas.sum(momentum.lerp(grad, 0.1).sign().half(), wire="packed")
        momentum = momentum.lerp(grad, 0.01)
        if int(count + 1) % self.every == 0:
            momentum = await replicas.mean(momentum)
        return x - lr * votes.sign().to(x.dtype), (momentum, count + 1)


class ScaledHalf(Codec):
    """Float16 relative to each message's largest element."""

    name = "scaled_half"

    def encode(self, x, noise):
        scale = x.abs().amax(-1, keepdim=True).clamp(min=1e-30)
        return (x / scale).half(), scale

    def decode(self, payload, length, dtype, noise):
        return payload[0].to(dtype) * payload[1].to(dtype)
