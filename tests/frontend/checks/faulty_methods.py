"""Methods with one deliberate fault each."""

import itertools
from typing import ClassVar

import torch
from pydantic import PrivateAttr

from simdist.aggregation import Compression
from simdist.codecs import Codec
from simdist.optimizers import Rule
from simdist.program import StepPattern
from simdist.schedules import DiLoCo
from tests.training.parallelism.own_optimizers import Averaging, State
from tests.training.parallelism.own_optimizers import SharedScale as SharedStackScale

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
    _momenta: dict = PrivateAttr(default_factory=dict)

    def init(self, link, x):
        self._momenta[link.name, link.worker.index] = 0
        return x

    def compress(self, x, link):
        self._momenta[link.name, link.worker.index] += x
        return self._momenta[link.name, link.worker.index].clone()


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


class NormalizedMean(Averaging):
    """A correct optimizer that synchronizes the replicas, and normalizes each parameter's mean gradient."""

    async def update(self, stack, x, grad, state, lr, worker):
        mean = await worker.mesh.replicas.mean(self.compress(stack, grad, int(state.step)), wire="grads")
        squares = await self.sum_shards(mean.square().sum([*range(1, x.ndim)], keepdim=True), worker)
        return x - lr * mean / squares.clamp(min=1e-30).sqrt(), State(state.step + 1)

    async def sum_shards(self, squares, worker):
        return await worker.mesh.shards.sum(squares, wire="statistics")


class MissingShardSum(NormalizedMean):
    async def sum_shards(self, squares, worker):
        return squares


class TopHalf:
    """Correctly keeps the larger half of each shard."""

    def compress(self, stack, grad, step):
        median = grad.abs().flatten(1).median(1).values
        return grad * (grad.abs() > median.reshape(-1, *(1,) * len(stack.shape)))


class SparseNormalizedMean(TopHalf, NormalizedMean):
    pass


class SparseMissingShardSum(TopHalf, MissingShardSum):
    pass


class FirstRow(Averaging):
    """Correctly sends other elements on another mesh."""

    def compress(self, stack, grad, step):
        return torch.cat([grad[:, :1], 0 * grad[:, 1:]], 1)


class WronglyElementwise(SharedStackScale):
    elementwise = True


class CouplesInOneStep(Averaging):
    def compress(self, stack, grad, step):
        return grad / grad.norm() if step == 15 else grad


class Refreshing(Averaging):
    """Sends the parameters too in every 120th step, which is later than a plan looks for a pattern."""

    async def update(self, stack, x, grad, state, lr, worker):
        if self.refreshes(int(state.step) + 1):
            x = await worker.mesh.replicas.mean(x)
        return await super().update(stack, x, grad, state, lr, worker)

    def refreshes(self, step):
        return step % 120 == 0


class DeclaredRefreshing(Refreshing):
    @property
    def step_pattern(self):
        return StepPattern(120)


class LongStartup(Refreshing):
    def refreshes(self, step):
        return step <= 150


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
