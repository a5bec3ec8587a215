"""Users' optimizers that do or do not treat the parameters of a stack independently."""

from typing import ClassVar, NamedTuple

import torch

from simdist.optimizers import AdamW, Muon, OrthDion, Rule
from simdist.program.random import normal


class State(NamedTuple):
    step: torch.Tensor


class Averaging(Rule):
    """SGD that averages the gradient over the replicas itself."""

    name: str = "averaging"

    def syncs_replicas(self, shape, mesh):
        return True

    def init(self, stack, x, worker):
        return State(torch.zeros((), dtype=torch.int64))

    async def update(self, stack, x, grad, state, lr, worker):
        mean = await worker.mesh.replicas.mean(self.compress(stack, grad, int(state.step)), wire="grads")
        return x - lr * mean, State(state.step + 1)

    def compress(self, stack, grad, step):
        return grad


class SharedScale(Averaging):
    def compress(self, stack, grad, step):
        return grad.sign() * grad.abs().max()


class SmallestScale(Averaging):
    def compress(self, stack, grad, step):
        return grad.sign() * grad.flatten(1).norm(dim=1).min()


class FirstScale(Averaging):
    def compress(self, stack, grad, step):
        return grad / grad[0].norm()


class LastScale(Averaging):
    def compress(self, stack, grad, step):
        return grad / grad[-1].norm()


class ScalesPairs(Averaging):
    def compress(self, stack, grad, step):
        return torch.cat([pair / pair.norm() for pair in grad.split(2)])


class ClipsLargeStacks(Averaging):
    def compress(self, stack, grad, step):
        return grad / (grad.norm() / 50).clamp(min=1)


class CouplesOnce(Averaging):
    warmup: int = 500

    def compress(self, stack, grad, step):
        return grad / grad.norm() if step == self.warmup else grad


class CouplesRarely(Averaging):
    def compress(self, stack, grad, step):
        return grad / grad.norm() if step % 200 == 199 else grad


class DrawsForTheStack(Averaging):
    def compress(self, stack, grad, step):
        return grad * normal(grad.shape, 0, stack.title, step=step).to(grad)


class NeedsItsNames(Averaging):
    def compress(self, stack, grad, step):
        return grad * {"w0": 1.0}[stack.names[0]]


class DeclaresItsNames(NeedsItsNames):
    def count_smallest_batch(self, stack):
        return 1


class DeclaresWholeStack(Averaging):
    def count_smallest_batch(self, stack):
        return len(stack.names)


class KeepsGlobalState(Averaging):
    seen: ClassVar[list] = []
    generator: ClassVar = torch.Generator().manual_seed(0)

    def compress(self, stack, grad, step):
        self.seen.append(torch.rand((), generator=self.generator) + torch.rand(()))
        return grad


class Wrapping(OrthDion):
    async def update(self, stack, x, grad, state, lr, worker):
        return await super().update(stack, x, grad, state, lr, worker)


class NormalizesStack:
    async def update(self, stack, x, grad, state, lr, worker):
        return await super().update(stack, x, grad / (1 + grad.norm()), state, lr, worker)


class CoupledOrthDion(NormalizesStack, OrthDion):
    pass


class CoupledMuon(NormalizesStack, Muon):
    pass


class CoupledAdamW(NormalizesStack, AdamW):
    pass


class SendsMore(OrthDion):
    async def adapt(self, stack, worker, seen, state):
        await worker.mesh.shards.sum(seen.w)
        return state
