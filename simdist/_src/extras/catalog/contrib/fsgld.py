"""Federated stochastic gradient Langevin dynamics."""

from collections.abc import Hashable, Sequence
from typing import Any, ClassVar

import torch

from simdist.errors import InputError
from simdist.parallelism import Values
from simdist.program import MeshShape, StepPattern, Worker
from simdist.program.random import normal
from simdist.program.state_serialization import DynamicState
from simdist.schedules import (
    ClientPool,
    ClientResult,
    ClientState,
    Conflicts,
    FederatedProgram,
    FederatedSchedule,
    Job,
    Report,
    charge_elementwise,
)
from simdist.settings import NonNegativeFloat, PositiveInt


class FSGLD(FederatedSchedule):
    """FSGLD: a Langevin chain that visits one client per round, corrected by Gaussian surrogates (arXiv 2004.11231).

    It samples a posterior, so the model is the last sample; ``mesh.replicas`` must be 2. With n clients and N examples,
    ``x <- x - (lr / N) (prior x + n grad U + c) + sqrt(2 lr / N) noise``. U is the client's summed loss, and c the
    gradient of all clients' surrogates of U minus n times its own. The first n rounds fit these, with c = 0.

    Bytes: The model down and up in each round. Each client once uploads twice its size, and once downloads as much.

    Deviations: The estimator is from a third party's code; the paper's text is unconfirmed. The fit is our own: the
    mean is the round's last sample, and the precision the diagonal Fisher information from the variance of its
    gradients. The first 2n rounds visit the clients in turn.

    Checked against: A plain loop, also with exact surrogates of two Gaussians
    (``tests/extras/catalog/contrib/test_schedules.py``).

    Attributes:
        clients: Number of clients, each with its own data shard of ``workload.partition``.
        prior: Precision of a Gaussian prior around zero. 0 is flat.
    """

    name: str = "fsgld"
    ignores_total_steps: ClassVar[bool] = False
    clients: PositiveInt = 4
    prior: NonNegativeFloat = 0.0

    samples_once: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = dict.fromkeys(("shards", "stateful", "stateful_server"), "runs one plain chain")

    def assign_slots(self, pool: ClientPool, round_index: int) -> list[int]:
        return [round_index % self.clients] if round_index < 2 * self.clients else pool.sample(round_index)

    def kind(self, step: int) -> Hashable:
        return super().kind(step), min(2, (step - 1) // (self.clients * self.every))

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(self.every, startup=2 * self.clients * self.every)

    def review(self, job: Job) -> list[str]:
        notes = super().review(job)
        if job.steps <= (fitting := self.clients * self.every):
            notes.append(f"steps: {self.name} only fits and uploads its surrogates in the first {fitting} steps")
        if self.every == 1:
            notes.append("schedule.every: one gradient has no variance, so the surrogates are zero; use more steps")
        if not (job.task.examples or job.task.data_shards):
            notes.append(f"schedule: the data has no known size, so {self.name} counts one example per client")
        return notes

    def program(self, job: Job) -> FederatedProgram:
        if job.mesh.replicas != 2:
            raise InputError(f"mesh.replicas: got {job.mesh.replicas}; expected 2, for the server and one client")
        return _Program(job, self)


class _Program(FederatedProgram):
    """A surrogate is the slope and offset ``[2, ...]`` of its gradient over N. ``memory`` is c in the same form."""

    exchanges_control: ClassVar[bool] = True

    def __init__(self, job: Job, settings: FSGLD) -> None:
        initial = job.task.initial()
        super().__init__(job, settings, self.init_slot_memory({p.name: initial[p.name] for p in job.layout().moving}))
        self.count, self.prior = settings.clients, settings.prior
        self.examples = job.task.examples or sum(job.task.shard_sizes(self.count))

    def init_slot_memory(self, params: Values) -> Values:
        return {name: x.new_zeros(2, *x.shape) for name, x in params.items()}

    def uploads_control(self, round_index: int) -> bool:
        return round_index < self.count

    def downloads_control(self, round_index: int) -> bool:
        return self.count <= round_index < 2 * self.count

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        job, moments, params = self.job, DynamicState(), self.layout.unstack(state.trained.params)
        weight, lr = self.count * self.pool.weights[state.client], job.lr(job.rule, step)

        async def correct(grads: Values) -> Values:
            await charge_elementwise(worker, self.layout, params, "conducive gradient", 5)
            for name, x in params.items():
                g, (slope, offset) = grads[name], state.memory[name] + state.control[name]
                if self.uploads_control((step - 1) // self.every):
                    moments[name] = state.scratch.get(name, 0.0) + torch.stack([g, g * g]) / self.every
                noise = (
                    normal(x.shape, job.seed, f"fsgld/{name}", 0, step).to(x) * (lr and 2 / lr / self.examples) ** 0.5
                )
                grads[name] = weight * g + (slope + self.prior / self.examples) * x + offset - noise
            return grads

        trained, report = await self.replica.train(worker, state.trained, step, correct, state.client)
        return state._replace(trained=trained, scratch=moments), report

    def fit_surrogate(self, state: ClientState) -> Values:
        params, scale = self.layout.unstack(state.trained.params), self.pool.weights[state.client] * self.job.batch_size
        slopes = {name: scale * (square - mean * mean).clamp(min=0) for name, (mean, square) in state.scratch.items()}
        return {name: torch.stack([slope, -slope * params[name]]) for name, slope in slopes.items()}

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        own = self.fit_surrogate(state) if state.scratch else {}
        memory = {name: x + state.control[name] - self.count * own.get(name, 0) for name, x in state.memory.items()}
        return ClientResult(change, own, memory)

    async def aggregate(self, worker: Worker, state: Any, clients: list[int], results: Sequence[ClientResult]) -> Any:
        total = {name: x + results[0].control.get(name, 0) for name, x in state.control.items()}
        return (await super().aggregate(worker, state, clients, results))._replace(control=total)
