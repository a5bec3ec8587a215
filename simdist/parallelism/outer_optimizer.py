"""What methods of local steps share: an anchor, the replicas' mean change since, and an outer optimizer's step."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor

from simdist.optimizers.cost_accounting import updated
from simdist.parallelism import Compressions, Layout, Reduction, Values
from simdist.parallelism.grad_reduction import Memories
from simdist.parallelism.job import Job
from simdist.parallelism.replica import Replica, WorkerState
from simdist.program import Worker, together
from simdist.program.state_serialization import tensors_of


class Anchored(NamedTuple):
    """What a worker holds between steps.

    Attributes:
        trained: its part of its own replica.
        anchor: its rows of the parameters that all replicas had when they last met, as the outer rule's stacks.
        outer: states of the outer rule.
        memories: of the compression of what replicas tell each other.
    """

    trained: WorkerState
    anchor: list[Tensor]
    outer: list[Any]
    memories: Memories


class Outer:
    """An optimizer over replicas that train by themselves, with no say in when it steps.

    Args:
        job: on the whole mesh; its rule is the outer one, at a constant learning rate.
        replica: trains on the shards alone.
    """

    def __init__(self, job: Job, replica: Replica) -> None:
        self.replica = replica
        self.layout = Layout(job.task.units, job.rule, job.mesh)
        rates = {name: a.rule.lr for a in self.layout.assignments for name in a.parameters}
        self.reduction = Reduction(self.layout, Compressions(job.compressions.replicas), lambda name, step: rates[name])

    async def start(self, worker: Worker) -> Anchored:
        """Return what a worker holds before the first step."""
        trained = await self.replica.start(worker.within("shards"))
        local = self.replica.local(trained, trained.params)
        anchor = self.layout.stack(local)
        outer = [
            a.rule.init(a.stack, x, a.worker(worker)) for a, x in zip(self.layout.assignments, anchor, strict=True)
        ]
        return Anchored(trained, anchor, outer, self.reduction.init(worker, local))

    async def mean(self, worker: Worker, state: Anchored, step: int) -> tuple[Anchored, Values]:
        """Return the replicas' mean :meth:`change`, which travels as gradients do, and the state that remembers it."""
        change = self.change(state, self.replica.local(state.trained, state.trained.params))
        mean, memories = await self.reduction.average(change, state.memories, "outer_sync", worker, step)
        return state._replace(memories=memories), mean

    async def apply(self, worker: Worker, state: Anchored, mean: Values) -> Anchored:
        """Let the outer rule move the anchor, with ``mean`` for its gradient; the replica goes on from there."""
        updates = [
            updated(a, x, grad, rule, a.rule.lr, a.worker(worker).labelled("optimizer", a.stack.title))
            for a, x, grad, rule in zip(
                self.layout.assignments, state.anchor, self.layout.stack(mean), state.outer, strict=True
            )
        ]
        results = await together(*updates)
        anchor = [x for x, _ in results]
        params = self.replica.layout.stack(self.layout.unstack(anchor))
        return Anchored(state.trained._replace(params=params), anchor, [rule for _, rule in results], state.memories)

    def change(self, state: Anchored, local: Values) -> Values:
        """Return how far back the anchor is from some rows of the parameters that move."""
        return {name: x - local[name] for name, x in self.layout.unstack(state.anchor).items()}

    async def parameters(self, worker: Worker, state: Anchored) -> dict[str, Tensor]:
        """Return the mean of the replicas: just after a meeting, to the bit, what they have in common."""
        local = self.replica.judged(worker, state.trained)
        replicas = worker.mesh.measuring().replicas
        back = {name: await replicas.mean(x) for name, x in self.change(state, local).items()}
        anchor = self.layout.unstack(state.anchor)
        return await self.replica.whole(worker, {**local, **{name: anchor[name] - x for name, x in back.items()}})

    def held(self, worker: Worker, state: Anchored) -> dict[str, float]:
        """See :meth:`simdist.program.program.Program.held`."""
        own = sum(worker.ops.own_bytes(x) for x in tensors_of((state.anchor, state.outer, state.memories)))
        return {**self.replica.held(worker, state.trained), "outer": float(own)}
