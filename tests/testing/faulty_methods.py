"""Methods with one deliberate fault each."""

import itertools
from typing import ClassVar

import torch

from simdist.aggregation import Compression
from simdist.codecs import Codec
from simdist.optimizers import Rule
from simdist.schedules import DiLoCo

CALLS = itertools.count()


class Mean(Compression):
    """The correct compressor from which the faulty ones derive."""

    name: str = "mean"
    axes = ("replicas",)

    def init(self, link, x):
        return torch.zeros_like(x)

    async def mean(self, x, state, link):
        return await link.axis.mean(self.compress(x, link), wire="grads"), state

    def compress(self, x, link):
        return x


class WrongShape(Mean):
    def compress(self, x, link):
        return x + torch.zeros(7)


class Zero(Mean):
    def compress(self, x, link):
        return 0 * x


class GlobalCounter(Mean):
    def compress(self, x, link):
        return x * (1 + 1e-3 * next(CALLS))


class OwnScale(Mean):
    async def mean(self, x, state, link):
        return x.abs().mean() * await link.axis.mean(x.sign(), wire="grads"), state


class Uncounted(Mean):
    async def mean(self, x, state, link):
        return await link.worker.mesh.measuring().replicas.mean(x), state


class HiddenMomentum(Mean):
    momenta: ClassVar[dict] = {}

    def init(self, link, x):
        self.momenta[link.name, link.worker.index] = 0
        return x

    def compress(self, x, link):
        self.momenta[link.name, link.worker.index] += x
        return self.momenta[link.name, link.worker.index].clone()


class MeasuredCost(Mean):
    """Declares another cost in each run, as a benchmark in ``init`` would."""

    flops: ClassVar[list] = []

    def init(self, link, x):
        self.flops[:] = [1e9 * next(CALLS)]
        return x

    async def mean(self, x, state, link):
        await link.worker.compute(self.flops[0])
        return await super().mean(x, state, link)


class Normalized(Mean):
    """Correct for one worker only."""

    def compress(self, x, link):
        return x / x.norm()


class NormalizedOverWorkers(Normalized):
    supports_stacking = True


class ShardNorm(Rule):
    name: str = "shard_norm"

    def init(self, stack, x, worker):
        return ()

    async def update(self, stack, x, grad, state, lr, worker):
        return x - lr * grad / grad.norm(), state


class SharedScale(Codec):
    name = "shared_scale"

    def encode(self, x, noise):
        return x.sign().to(torch.int8), x.abs().mean().expand(*x.shape[:-1], 1)

    def decode(self, payload, length, dtype, noise):
        return payload[0] * payload[1]


class UnsentScale(SharedScale):
    scales: ClassVar[list] = []

    def encode(self, x, noise):
        self.scales[:] = [x.abs().mean(-1, keepdim=True)]
        return (x.sign().to(torch.int8),)

    def decode(self, payload, length, dtype, noise):
        return payload[0] * self.scales[0]


class DividesByZero(SharedScale):
    def encode(self, x, noise):
        scale = x.abs().amax(-1, keepdim=True)
        return (x / scale).half(), scale


class WrongKind(DiLoCo):
    def kind(self, step):
        return 0
