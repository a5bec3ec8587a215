"""DADAO (Nabli and Oyallon, arXiv 2208.00779): accelerated asynchronous gossip for strongly convex problems."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat
from simdist._src.extras.catalog.schedules.decentralized.dadao_events import EventProcess, derive_constants
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.decentralized.graphs import GraphSequence, GraphSettings
from simdist._src.training.schedules.local.base import LocalProgram, PeerSchedule, find_peers
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("dadao")
class DADAO(GraphSettings, PeerSchedule):
    """DADAO: gradients and pairwise exchanges at independent Poisson times, for strongly convex losses only.

    A step is one unit of the method's continuous time, in which each replica computes one gradient on average. The
    events are drawn from the seed, and replicas execute them in order as fast as their devices and links allow. The
    optimizer must be ``sgd`` without momentum; its learning rate is the method's step size ``gamma = 1 / (4 L)``.

    It is not an optimizer for neural networks. Its constants follow from the graph and from mu and L, which simdist
    does not verify. The graph must be connected, undirected and not redrawn; a list of graphs in ``edges`` advances
    every ``1 / chi1`` steps, as in the authors' code. No spectral gap is reported, and a step without gradients has no
    ``train_loss``. A lossy ``wire.params`` causes a warning: it breaks the zero sum of the dual variables, so the
    replicas drift away from the optimum.

    Paper: arXiv 2208.00779.

    Bytes: Two models per exchange, with ``sqrt(2 chi1 chi2)`` exchanges per step on average. For the Laplacian divided
    by the number of edges, chi1 is the inverse of the smallest positive eigenvalue, and chi2 half the largest effective
    resistance of an edge.

    Deviations: Simulated time is separate from the method's time, so that runs can be retimed. A straggler therefore
    delays its neighbors instead of computing fewer gradients.

    Checked against: Recorded outputs of AdelNabli/DADAO for the same events, a dense loop and a known optimum
    (``tests/extras/catalog/schedules/test_dadao.py``).

    Attributes:
        strong_convexity: A lower bound (mu) on the curvature of every replica's loss, including weight decay.
        smoothness: An upper bound (L) on that curvature. If null, ``1 / (4 optimizer.lr)``.
    """

    name: str = "dadao"
    strong_convexity: PositiveFloat
    smoothness: PositiveFloat | None = None

    # The dual variables sum to zero only if both ends of an exchange see the same difference.
    needs_lossless_params: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {
        **dict.fromkeys(("stateful", "lr_schedule", "matrix_batches"), "has its own update rule and step sizes"),
        "omniscient": "never has its replicas at the same step",
        "ema": "makes a random number of updates in each step",
    }
    train_loss_is: ClassVar[str] = "mean over the replicas with gradients in the last step, at their own parameters"

    def resolve_smoothness(self, job: Job) -> float:
        """Return L, as given or as implied by the learning rate."""
        return self.smoothness or 1 / (4 * job.rule.lr)

    def count_planned_steps(self, mesh: MeshShape, micro_batches: int) -> int:
        return 20

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(random=True)

    def review(self, job: Job) -> list[str]:
        notes = GraphSequence(self, job.mesh.replicas, job.seed).review()
        gamma = 1 / (4 * self.resolve_smoothness(job))
        if not math.isclose(job.rule.lr, gamma, rel_tol=0.01):
            notes.append(
                f"optimizer.lr: the published {self.name} uses 1 / (4 schedule.smoothness) = {gamma:.3g}; with "
                f"{job.rule.lr:g} its convergence rate does not apply"
            )
        return notes

    def review_plan(self, job: Job) -> list[str]:
        return [f"schedule: the estimate covers the random events of steps 1 to {job.steps}; set steps for more"]

    def program(self, job: Job) -> DADAOProgram:
        """Build the worker program.

        Raises:
            InputError: If the curvature bounds or the graph do not fit the method.
        """
        if self.strong_convexity > (smoothness := self.resolve_smoothness(job)):
            source = "schedule.smoothness" if self.smoothness else "1 / (4 optimizer.lr)"
            raise InputError(
                f"schedule.strong_convexity: got {self.strong_convexity:g}; expected at most the smoothness, "
                f"{source} = {smoothness:g}"
            )
        return DADAOProgram(job, self)


class DADAOState(NamedTuple):
    """A worker's state at the end of a step.

    Attributes:
        trained: The training state, whose parameters are x.
        auxiliary: The flat shards of ``x~, y, y~, z, z~``, with shape (5, elements).
        gradients: The number of gradients computed so far, which selects the next batch.
    """

    trained: WorkerState
    auxiliary: Tensor
    gradients: int


class DADAOProgram(LocalProgram):
    """The DADAO worker program. Between events, the six vectors ``v = (x, x~, y, y~, z, z~)`` follow a linear flow."""

    def __init__(self, job: Job, settings: DADAO) -> None:
        super().__init__(job, settings)
        process = EventProcess(GraphSequence(settings, job.mesh.replicas, job.seed), job.seed)
        self.constants = derive_constants(settings.strong_convexity, settings.resolve_smoothness(job), process)
        # Workers have their own clocks, so they can be many steps apart.
        self._events = lru_cache(maxsize=128)(process.draw_events)

    async def start(self, worker: Worker) -> DADAOState:
        trained = await self.replica.start(worker.within("shards"))
        x = _flatten(trained)
        return DADAOState(trained, x.new_zeros(5, len(x)), 0)

    async def train(self, worker: Worker, state: DADAOState, step: int) -> tuple[DADAOState, Report]:
        """Execute the replica's events of one step, and advance its vectors to the end of the step."""
        replica, peers = find_peers(self.job, worker)
        trained, gradients, now, reports = state.trained, state.gradients, 0.0, []
        v = torch.cat([_flatten(trained)[None], state.auxiliary])
        for event in self._events(step).get(replica, ()):
            v, now = await self._flow(worker, v, event.time - now), event.time
            if event.peer is None:
                gradients += 1
                v, trained, report = await self._apply_gradient(worker, v, trained, gradients)
                reports.append(report)
            else:
                v = await self._exchange(worker, v, peers[event.peer])
        v = await self._flow(worker, v, 1 - now)
        report = {"lr": self.job.rule.lr}
        for name in ("train_loss", "grad_norm"):
            if values := [each[name] for each in reports if each.get(name) is not None]:
                report[name] = torch.stack(values).mean(0)
        return DADAOState(_replace_params(trained, v[0]), v[1:], gradients), report

    async def synchronize(self, worker: Worker, state: DADAOState, step: int) -> DADAOState:
        """Return ``state``: the exchanges are interleaved with the gradients, in :meth:`train`."""
        return state

    async def _flow(self, worker: Worker, v: Tensor, duration: float) -> Tensor:
        """Advance ``v`` by ``duration`` steps. The cost stands for the jump that follows, too."""
        size = worker.ops.own_bytes(v)
        await worker.labelled("optimizer").compute(
            12 * v.numel(), "flow", memory_bytes=2 * size, work="elementwise", kernels=1
        )
        propagator: Tensor = torch.linalg.matrix_exp(self.constants.flow * duration)
        return propagator.to(v) @ v

    async def _apply_gradient(
        self, worker: Worker, v: Tensor, trained: WorkerState, number: int
    ) -> tuple[Tensor, WorkerState, Report]:
        c, gamma, (x, x_tilde, y, y_tilde, *z) = self.constants, self.job.rule.lr, v
        trained, report = await self.replica.train(worker.within("shards"), _replace_params(trained, x), number)
        # Taking the gradient from the SGD step includes clipping and weight decay.
        r = (x - _flatten(trained)) / gamma - c.nu * x - y_tilde
        return torch.stack([x - gamma * r, x_tilde - c.gamma_tilde * r, y, y_tilde + c.delta * r, *z]), trained, report

    async def _exchange(self, worker: Worker, v: Tensor, peer: int) -> Tensor:
        c, (x, x_tilde, y, y_tilde, z, z_tilde) = self.constants, v
        await worker.labelled("gossip", "duals", "params").send(peer, own := y + z, tag="dadao", wait=False)
        q = own - (await worker.receive(peer, tag="dadao")).tensor
        return torch.stack([x, x_tilde, y, y_tilde, z - c.beta * q, z_tilde - c.beta_tilde * q])


def _flatten(state: WorkerState) -> Tensor:
    return torch.cat([x.flatten() for x in state.params])


def _replace_params(state: WorkerState, flat: Tensor) -> WorkerState:
    parts = flat.clone().split([x.numel() for x in state.params])
    return state._replace(params=[part.view(x.shape) for part, x in zip(parts, state.params, strict=True)])
