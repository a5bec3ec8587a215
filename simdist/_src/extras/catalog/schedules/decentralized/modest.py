"""MoDeST (de Vos et al., arXiv 2302.13837): federated averaging without a server, by decentralized sampling."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar, NamedTuple

import torch

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.schedules.decentralized.modest_sampling import (
    Handover,
    Probe,
    SamplePlan,
    SamplingSettings,
)
from simdist._src.extras.catalog.schedules.federated.base import review_restarts
from simdist._src.extras.catalog.schedules.federated.messages import TensorChannel
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.parallelism.replica_statistics import average_models
from simdist._src.training.parallelism.weight_averaging import recompute_norm_statistics
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.event_stamps import EventStamps
from simdist._src.training.schedules.local.base import PeerSchedule, find_peers
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import MeshShape, Worker, together
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import count_bytes
from simdist._src.worker.program.step_pattern import StepPattern

#: Bytes of a ping, a reply or a notice of membership: three 32-bit integers.
CONTROL_BYTES = 12
#: Bytes per replica in a view: its id, last active round, event counter and status.
VIEW_ENTRY_BYTES = 16


@schedules.register("modest")
class MoDeST(SamplingSettings, PeerSchedule):
    """MoDeST: a hash-ordered sample of replicas trains in each round, and members of the next sample aggregate.

    Participants train the model that they receive with a fresh optimizer, and send it to the aggregators, which send
    the average to the next participants. Models are encoded with ``wire.params``. The other replicas are idle.

    The sample of round k is the first ``sample_size`` live replicas in the order of MD5(id, k). Without churn and with
    ``success_fraction: 1``, the result equals unweighted FedAvg on the same samples. Losses and the final model come
    from the replicas that hold the newest model. ``present_replicas`` counts the participants, and ``replica_drift`` is
    their distance before aggregation.

    ``leave`` and ``join`` change the candidates for the next sample; a joining replica downloads nothing until it is
    sampled. Pinging a crashed candidate costs ``membership.timeout``. A crashed participant's model is lost, and an
    aggregator that crashes in a round's first step forwards nothing. Crashes of all participants or all aggregators
    would lose the model, and are rejected before training.

    Paper: arXiv 2302.13837.

    Bytes: With s participants and a aggregators, ``s a`` models each way per round (``param_push``, ``param_pull``),
    less those from a replica to itself. Each comes with a ``view`` of 16 bytes per replica, and a ``ping`` and a reply
    of 12 bytes each. A replica that joins or leaves sends 12 bytes to up to ``10 s`` others (``membership``). Every
    shard sends its own control messages.

    Deviations: The first two keep results independent of the network, so that runs can be retimed.

    - Aggregators average the first surviving models in hash order, not the first to arrive, and wait for all that were
      sent. ``success_fraction`` and ``aggregators`` thus tolerate crashes, but do not hide stragglers.
    - All replicas have the same view, so their samples never disagree and a live replica never counts as inactive.
    - Control messages have no keys, signatures or retries. A reply is charged to the replica that pings.
    - An ``attack`` acts only while its replicas are sampled, and sees only that round's gradients.
    - A sample shrinks if too few replicas are live. One model suffices after a timeout; the authors' code needs three.

    Checked against: FedAvg, and the sample order of devos50/decentralized-learning
    (``tests/extras/catalog/schedules/test_modest.py``).
    """

    name: str = "modest"

    samples_once: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"ema": "trains the model on other replicas in each round"}
    train_loss_is: ClassVar[str] = "mean over the participants of the last step's batches, before that step's update"

    @property
    def cycle(self) -> int:
        return self.every

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return StepPattern(self.every, 0 if self.membership is None else steps, random=True)

    def differs_if_last(self, job: Job, step: int) -> bool:
        last, within = (SamplePlan(self, replace(job, steps=n)).handovers.get(step) for n in (step, step + 1))
        return last != within

    def review(self, job: Job) -> list[str]:
        notes = [] if self.membership is None else list(self.membership.input_notes())
        if self.success_fraction < 1:
            notes.append(
                f"schedule.success_fraction: {self.success_fraction:g} avoids timeouts after crashes, but does not "
                "hide stragglers, because models are chosen in hash order and not in order of arrival"
            )
        return notes + review_restarts(job, self.every)

    def review_plan(self, job: Job) -> list[str]:
        return [f"schedule: the estimate covers the samples of steps 1 to {job.steps}; set steps for more"]

    def program(self, job: Job) -> MoDeSTProgram:
        """Build the worker program.

        Raises:
            InputError: If the sample does not fit the mesh or the aggregators, or crashes lose the model.
        """
        size = self.resolve_sample_size(job.mesh.replicas)
        if size > job.mesh.replicas:
            raise InputError(f"schedule.sample_size: got {size}; expected at most mesh.replicas, {job.mesh.replicas}")
        if self.aggregators > size:
            raise InputError(f"schedule.aggregators: got {self.aggregators}; expected at most the sample size, {size}")
        return MoDeSTProgram(job, self)


class MoDeSTState(NamedTuple):
    """The training state from the replica's last round, and a checksum that detects changed events on resuming."""

    trained: WorkerState
    checksum: int


class _Model(NamedTuple):
    params: Values
    buffers: Values


class MoDeSTProgram(ReplicaProgram):
    """The MoDeST worker program. Each worker runs the protocol for its own shard."""

    differs: ClassVar[bool] = True

    recomputes_norms: ClassVar[bool] = True

    def __init__(self, job: Job, settings: MoDeST) -> None:
        super().__init__(job, settings.averages("shards", job))
        self.settings, self.plan = settings, SamplePlan(settings, job)
        self.layout = self.replica.layout
        self.upload = TensorChannel(self.layout.moving, "param_push", "params")
        self.download = TensorChannel(self.layout.moving, "param_pull", "params")
        self.stamps = EventStamps(job.steps, lambda steps: settings.membership and self._list_roles(steps))

    async def start(self, worker: Worker) -> MoDeSTState:
        return MoDeSTState(await self.replica.start(worker.within("shards")), self.stamps.make(0))

    async def step(self, worker: Worker, state: MoDeSTState, step: int) -> tuple[MoDeSTState, Report]:
        self.stamps.read(state.checksum)
        state = state._replace(checksum=self.stamps.make(step))
        me, trainers, evaluates = worker.mesh.replicas.index, self.plan.trainers[step - 1], self.job.evaluates(step)
        trained, report = state.trained, Report()
        if me in trainers:
            # An attack may average over the workers that train, which excludes the idle ones.
            trainer = worker if self.job.attack is None else worker.among(trainers)
            trained, report = await self.replica.train(trainer.within("shards"), trained, step)
            report["present_replicas"] = len(trainers)
            if evaluates:
                report["replica_drift"] = await self._measure_drift(worker.among(trainers), trained)
        if step in self.plan.handovers:
            trained = await self._hand_over(worker, trained, self.plan.handovers[step])
        return await self.finish_step(worker, state._replace(trained=trained), step, report)

    def _list_roles(self, steps: int) -> object:
        plan = self.plan if steps == self.job.steps else SamplePlan(self.settings, replace(self.job, steps=steps))
        return plan.trainers, plan.handovers

    async def _hand_over(self, worker: Worker, trained: WorkerState, roles: Handover) -> WorkerState:
        me, model = worker.mesh.replicas.index, _Model(self.layout.unstack(trained.params), trained.buffers)
        await self._ping(worker, roles.uploaders, roles.aggregator_probes)
        models = await self._send_models(worker, self.upload, roles.uploaders, roles.aggregators, model)
        if me in roles.survivors:
            if roles.times_out:
                await worker.sleep(self.settings.aggregation_timeout)
            await charge_elementwise(worker, self.layout, model.params, "aggregate", len(roles.quorum))
            model = _Model(*map(average_models, zip(*(models[i] for i in roles.quorum), strict=True)))
        await self._ping(worker, roles.survivors, roles.participant_probes)
        models = await self._send_models(worker, self.download, roles.survivors, roles.participants, model)
        await self._send_control(worker, "membership", CONTROL_BYTES, roles.announcers, roles.audience)
        if me not in roles.participants:
            return trained
        received, local = models[roles.survivors[0]], worker.within("shards")
        params = self.layout.stack(received.params)
        rules = self.replica.init_optimizers(local, params)
        return trained._replace(params=params, rules=rules, buffers=received.buffers)

    async def _ping(self, worker: Worker, pingers: Sequence[int], probes: Sequence[Probe]) -> None:
        for probe in probes:
            answered = probe.answering == probe.pinged
            await self._send_control(worker, "ping", CONTROL_BYTES, pingers, probe.pinged, wait=answered)
            # A peer answers even while it trains, which a worker cannot, so the pinger sends the reply in its place.
            await self._send_control(worker, "ping", CONTROL_BYTES, pingers, probe.answering, wait=answered)
            if not answered and worker.mesh.replicas.index in pingers:
                assert self.settings.membership is not None
                await worker.sleep(self.settings.membership.timeout)

    async def _send_models(
        self, worker: Worker, channel: TensorChannel, senders: Sequence[int], receivers: Sequence[int], own: _Model
    ) -> dict[int | None, _Model]:
        """Send a model and a view from all senders to all receivers. Return those received and ``own``, by replica."""
        targets, sources = self._find_peers(worker, senders, receivers)
        models = {worker.mesh.replicas.index: own}
        if targets or sources:
            notes = dict.fromkeys(targets.values(), own.buffers)
            _, received, _ = await together(
                channel.send(worker, own.params, notes, wait=False, note_bytes=count_bytes(own.buffers)),
                channel.receive(worker, sources.values()),
                self._send_control(worker, "view", VIEW_ENTRY_BYTES * self.job.mesh.replicas, senders, receivers),
            )
            models.update((i, _Model(*model)) for i, model in zip(sources, received, strict=True))
        return models

    async def _send_control(
        self, worker: Worker, tag: str, size: int, senders: Sequence[int], receivers: Sequence[int], wait: bool = False
    ) -> None:
        """Send ``size`` bytes from all senders to all receivers. Their content follows from the plan, so it is zero."""
        targets, sources = self._find_peers(worker, senders, receivers)
        sender = worker.labelled(tag, tag, "packed", "uint8")
        await together(
            *(sender.send(to, torch.zeros(size, dtype=torch.uint8), tag=tag, wait=wait) for to in targets.values()),
            *(worker.receive(source, tag=tag) for source in sources.values()),
        )

    def _find_peers(
        self, worker: Worker, senders: Sequence[int], receivers: Sequence[int]
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Return the other workers that this one sends to and receives from, each by its replica."""
        me, peers = find_peers(self.job, worker)
        targets = {i: peers[i] for i in receivers if i != me} if me in senders else {}
        return targets, {i: peers[i] for i in senders if i != me} if me in receivers else {}

    def list_model_replicas(self, step: int) -> Sequence[int]:
        return self.plan.list_holders(step)

    async def parameters(self, worker: Worker, state: MoDeSTState) -> Values | None:
        """Return the mean model of the replicas that hold the newest one, or None on the others."""
        holders = self.plan.list_holders(self.stamps.read(state.checksum))
        if worker.mesh.replicas.index not in holders:
            return None
        job, group = self.job, worker.among(holders)
        model = await self.gather_model(group, state)
        params = {p.name: job.precision.computing(model[p.name]) for unit in job.task.units for p in unit.params}
        buffers = {name: model[name] for name in job.task.buffers() if name not in params}
        return model | await recompute_norm_statistics(job, group, params, buffers)
