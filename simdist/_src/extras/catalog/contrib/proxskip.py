"""ProxSkip (Scaffnew), and its descent-ascent form for min-max problems."""

import math
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, ClassVar, NamedTuple

import torch

from simdist.errors import InputError
from simdist.optimizers import SGD
from simdist.parallelism import Values
from simdist.program import MeshShape, StepPattern, Worker
from simdist.program.random import stream
from simdist.schedules import Conflicts, Job, LocalProgram, LocalSchedule, Outer, Report, charge_elementwise
from simdist.settings import PositiveFraction

#: The expected number of synchronizations in the steps that stand for a run.
_SAMPLED_ROUNDS = 10


class ProxSkip(LocalSchedule):
    """ProxSkip: local SGD with control variates that averages at random steps, also for min-max (arXiv 2306.05100).

    Each replica steps to ``y = x - lr (g - h)``. With probability p, by a coin from the seed, all then continue from
    ``x = mean(y - (lr / p) h)`` and set ``h += (p / lr) (x - y)``.

    Bytes: One all-reduce of the model per synchronization, with ``wire.outer`` and ``compression.replicas``.

    Deviations: The formula is that of isayantan/ProxSkipVIP, with an all-reduce in place of a server. The paper's text
    and step sizes are unconfirmed, and its variance-reduced form is left out.

    Checked against: A plain loop, and the known solution of a quadratic game
    (``tests/extras/catalog/contrib/test_schedules.py``).

    Attributes:
        probability: Probability that the replicas synchronize after a step (p).
        maximize: Patterns of the names of the parameters that ascend the loss.
    """

    name: str = "proxskip"
    probability: PositiveFraction = 0.2
    maximize: tuple[str, ...] = ()

    conflicts: ClassVar[Conflicts] = {"stateful": "derives its control variates from steps of plain SGD"}

    def synchronizes(self, seed: int, step: int) -> bool:
        """Return whether the replicas average after ``step``."""
        return int(torch.randint(2**53, (), generator=stream(seed, "proxskip", step=step))) < self.probability * 2**53

    def cycle_on(self, mesh: MeshShape) -> int:
        return math.ceil(_SAMPLED_ROUNDS / self.probability)

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(self.cycle_on(mesh), startup=steps)

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job, rule=SGD(lr=1.0)) if axis == "replicas" else super().averages(axis, job)

    def adapt_job(self, job: Job) -> Job:
        names = [param.name for unit in job.task.units for param in unit.params if param.moves]
        for pattern in self.maximize:
            if not any(fnmatchcase(name, pattern) for name in names):
                raise InputError(f"schedule.maximize: got {pattern!r}; expected a trained parameter, like {names[0]!r}")
        return job

    def review(self, job: Job) -> list[str]:
        count = sum(self.synchronizes(job.seed, step) for step in range(1, job.steps + 1))
        mean = job.steps * self.probability
        note = f"schedule: this seed synchronizes in {count} of {job.steps} steps, against {mean:g} on average"
        return [] if math.isclose(count, mean, rel_tol=0.1) else [note]

    def program(self, job: Job) -> LocalProgram:
        return _Program(job, self)


class _State(NamedTuple):
    trained: Any
    outer: Any  # an OuterLoopState without its copy of ``trained``
    control: Values


class _Program(LocalProgram):
    def __init__(self, job: Job, settings: ProxSkip) -> None:
        super().__init__(job, settings)
        self.settings, self.outer = settings, Outer(settings.averages("replicas", job), self.replica)
        self.ascending = {
            name for name in self.replica.layout.pieces for p in settings.maximize if fnmatchcase(name, p)
        }

    async def start(self, worker: Worker) -> _State:
        outer: Any = await self.outer.start(worker)
        control = {name: torch.zeros_like(x) for name, x in self.get_shards(outer).items()}
        return _State(outer.trained, outer._replace(trained=None), control)

    async def train(self, worker: Worker, state: _State, step: int) -> tuple[_State, Report]:
        async def correct(grads: Values) -> Values:
            await charge_elementwise(worker, self.replica.layout, state.control, "control variates")
            return {n: (-grads[n] if n in self.ascending else grads[n]) - h for n, h in state.control.items()}

        trained, report = await self.replica.train(worker.within("shards"), state.trained, step, correct)
        return state._replace(trained=trained), report

    async def synchronize(self, worker: Worker, state: _State, step: int) -> _State:
        if not self.settings.synchronizes(self.job.seed, step):
            return state
        local, rate = self.get_shards(state), self.job.lr(self.job.rule, step) / self.settings.probability
        shifted = self.replace_shards(state, {name: x - rate * state.control[name] for name, x in local.items()})
        await charge_elementwise(worker, self.replica.layout, local, "control variates", 5)
        outer, change = await self.outer.mean(worker, state.outer._replace(trained=shifted.trained), step)
        synced: Any = await self.outer.apply(worker, outer, change)
        mean = self.get_shards(synced)
        control = {name: h + (mean[name] - local[name]) / rate if rate else h for name, h in state.control.items()}
        return _State(synced.trained, synced._replace(trained=None), control)
