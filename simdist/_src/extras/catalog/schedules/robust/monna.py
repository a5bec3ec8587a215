"""MoNNA (Farhadkhani et al., arXiv 2209.10931): peer-to-peer training that tolerates Byzantine replicas."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt
from simdist._src.extras.catalog.aggregation.attacks import AttackContext
from simdist._src.training.aggregation.gathered_gradients import Members
from simdist._src.training.aggregation.robust import describe_excess_attackers
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.local.base import PeerSchedule
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report


@schedules.register("monna")
class MoNNA(PeerSchedule):
    """MoNNA: after each local step, a replica averages the parameters nearest to its own (arXiv 2209.10931).

    Each of the R replicas takes an optimizer step, all-gathers the parameters in ``wire.params``, and keeps the mean of
    the R - f that are nearest to its own, which are among them. Distances span all shards and stages. The paper's
    momentum beta (0.99) and step size gamma are ``sgd`` with ``momentum: beta`` and ``lr: gamma (1 - beta)``.
    ``attack`` corrupts the parameters that the attackers' replicas broadcast. Losses, drift and the final model cover
    the honest replicas only.

    Bytes: One model to every other replica per step.

    Deviations: An attacker sends the same vector to all peers, whereas the paper also allows different ones.

    Checked against: A plain loop whose averaging matches recorded outputs of byzfl 0.0.11
    (``tests/extras/catalog/schedules/test_monna.py``).

    Attributes:
        faulty: f, the number of replicas assumed to be Byzantine. It must be less than R/2; null uses the largest such
            number.
    """

    name: str = "monna"
    faulty: NonNegativeInt | None = None

    supports_stages: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"one_replica": "mixes the models of several replicas"}
    train_loss_is: ClassVar[str] = "mean over honest replicas of the last step's batches, before that step's update"

    def kind(self, step: int) -> None:
        """Return the same key for every step, because all steps issue the same operations."""

    def averages(self, axis: str, job: Job) -> Job:
        return replace(job.restrict_to_replica(), attack=None)

    def count_faulty(self, replicas: int) -> int:
        """Return the number of received parameter vectors that each replica discards."""
        return (replicas - 1) // 2 if self.faulty is None else self.faulty

    def review(self, job: Job) -> list[str]:
        replicas = job.mesh.replicas
        return describe_excess_attackers(self.name, _count_attackers(job), self.count_faulty(replicas), replicas)

    def program(self, job: Job) -> MoNNAProgram:
        return MoNNAProgram(job, self)


def _count_attackers(job: Job) -> int:
    """Return the number of replicas that contain an attacking worker; they have the lowest indices."""
    return 0 if job.attack is None else -(-job.attack.workers // job.mesh.shards)


class MoNNAProgram(ReplicaProgram):
    """The MoNNA worker program. Byzantine replicas follow it too, except in what they broadcast.

    Raises:
        InputError: If ``faulty`` or the attack involves too many.
    """

    differs: ClassVar[bool] = True
    averages_frozen: ClassVar[bool] = True
    ends_with_drift: ClassVar[bool] = True

    def __init__(self, job: Job, settings: MoNNA) -> None:
        replicas, attackers = job.mesh.replicas, _count_attackers(job)
        if 2 * settings.count_faulty(replicas) >= replicas:
            raise InputError(
                f"schedule.faulty: got {settings.faulty} for {replicas} replicas, but monna tolerates only "
                f"{(replicas - 1) // 2}; expected at most that, or null"
            )
        super().__init__(job, settings.averages("shards", job))
        self.settings = settings
        self.honest = range(attackers, replicas)
        #: The attack among the workers that hold the same shard, of which each replica has one.
        self.attack = None if job.attack is None else job.attack.model_copy(update={"workers": attackers})
        try:
            if self.attack is not None:
                self.attack.check_workers(replicas)
        except InputError as error:
            raise InputError(f"attack.{error} (monna counts whole replicas)") from None

    def list_model_replicas(self, step: int) -> range:
        return self.honest

    async def step(self, worker: Worker, state: WorkerState, step: int) -> tuple[WorkerState, Report]:
        trained, report = await self.train(worker, state, step)
        trained = trained._replace(params=await self._mix(worker, trained.params, step))
        return await self.finish_step(worker, trained, step, report if self._is_honest(worker) else {}, state)

    async def _mix(self, worker: Worker, params: list[Tensor], step: int) -> list[Tensor]:
        """Exchange the stacked parameter shards, and return the mean of those from the nearest replicas."""
        layout, rank = self.replica.layout, worker.mesh.replicas.index
        assert rank is not None
        pieces, local = layout.moving, layout.unstack(params)
        comparing = worker.labelled("monna", "distances", "statistics")
        if not pieces:  # a frozen pipeline stage adds nothing to the distances
            await comparing.mesh.stages.sum(torch.zeros(self.job.mesh.replicas, dtype=torch.float64))
            return params
        own = torch.cat([local[piece.name].flatten() for piece in pieces])
        sent = await self._corrupt(worker, own, step)
        received = await worker.labelled("monna", "params", "params").mesh.replicas.all_gather(sent[None], -2)
        # A replica uses its own parameters as they are, without the codec or the attack.
        vectors = torch.cat([received[:rank], own[None], received[rank + 1 :]])
        members = Members({"params": vectors}, comparing, len(own), self.settings.name)
        squares = await comparing.mesh.stages.sum((await members.distances({"params": own})).square())
        nearest = squares.sort(stable=True).indices[: members.count - self.settings.count_faulty(members.count)]
        mixed = layout.cut(pieces, (await members.average_groups(nearest.sort().values[None]))["params"][0], worker)
        return layout.stack({piece.name: piece.zero_padding(mixed[piece.name], worker) for piece in pieces})

    async def _corrupt(self, worker: Worker, own: Tensor, step: int) -> Tensor:
        """Return the flat shard that this worker broadcasts in place of ``own``."""
        if self.attack is None:
            return own
        peers = replace(worker, mesh=replace(worker.mesh, workers=worker.mesh.replicas))
        attacks = not self._is_honest(worker)
        key = "params" if self.job.stage is None else f"params/{self.job.stage.index}"
        context = AttackContext(peers, torch.tensor([attacks], device=own.device), self.attack.workers, key, step)
        corrupted = await self.attack.instead(own, context)
        return corrupted if attacks else own

    def _is_honest(self, worker: Worker) -> bool:
        return worker.mesh.replicas.index in self.honest
