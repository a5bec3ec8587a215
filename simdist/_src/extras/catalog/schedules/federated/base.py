"""Base classes for federated schedules (McMahan et al., arXiv 1602.05629; Reddi et al., arXiv 2003.00295).

Replica 0 is the server. Each other replica is a *slot* that plays one sampled client per round, so the cost of a run
depends on the clients per round and not on their total number. What a real client would keep between rounds is stored
in a table on the server, and moves to and from its slot without counting as traffic.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

import torch
from pydantic import Field, field_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveInt
from simdist._src.extras.catalog.schedules.federated.messages import TensorChannel
from simdist._src.extras.catalog.schedules.federated.sampling import ClientPool, Weighting
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.optimizers.config import OptimizerSetting
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.training.parallelism.replica import TRAINING_FEATURES, WorkerState
from simdist._src.training.parallelism.unit_layout import Piece
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.outer_defaults import complete_auxiliary
from simdist._src.training.schedules.schedule import Conflicts, Periodic, Schedule
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.offers import StepCall, offer_step
from simdist._src.worker.program.program import Report
from simdist._src.worker.program.state_serialization import DynamicState, count_bytes

SERVER = 0


class FederatedSchedule(Periodic, Schedule, ABC):
    """Base class for schedules in which a server averages the changes of a sample of clients in each round.

    Replica 0 is the server, and ``mesh.replicas - 1`` clients train in each round. They download the model with
    ``wire.params``, run a fresh copy of the scenario's optimizer and upload their change with ``wire.outer``.

    Attributes:
        clients: Total number of clients, each with its own data shard of ``workload.partition``. If null, all clients
            take part in every round.
        every: Local steps per round.
        weighting: Weight clients by their number of ``samples``, or ``uniform``-ly.
        server: The server's optimizer, whose gradient is the negative mean change. The default, SGD with a learning
            rate of 1, averages the models; momentum gives FedAvgM, and ``adamw`` gives FedAdam. A matrix optimizer
            leaves the embeddings, head and vectors to that default, unless you set its ``auxiliary``.
    """

    clients: PositiveInt | None = None
    every: PositiveInt = 10
    weighting: Weighting = "samples"
    server: OptimizerSetting = Field(default_factory=lambda: SGD(lr=1.0))

    uniform: ClassVar[bool] = False
    server_replicas: ClassVar[int] = 1
    sends_changes: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"gradient_sync"}
    conflicts: ClassVar[Conflicts] = {
        "one_replica": "uses replica 0 as its server",
        "outer_modes": "evaluates the parameters that its outer optimizer trains",
        **dict.fromkeys(("modes", "ema"), "restarts its clients in each round"),
    }
    train_loss_is: ClassVar[str] = "mean over the round's clients of the last step's batches, at their own parameters"

    @field_validator("server", mode="before")
    @classmethod
    def _default_to_sgd(cls, value: Any) -> Any:
        return {"name": "sgd", "lr": 1.0, **value} if isinstance(value, Mapping) and "name" not in value else value

    @field_validator("server")
    @classmethod
    def _complete_auxiliary(cls, rule: Rule) -> Rule:
        return complete_auxiliary(rule, cls.model_fields["server"].get_default(call_default_factory=True))

    def list_conflicts(self) -> Conflicts:
        residuals = {} if self.compresses else {"compression.shards": "restarts its clients in each round"}
        return {**super().list_conflicts(), **residuals}

    def kind(self, step: int) -> Hashable:
        return (step - 1) % self.every == 0, step % self.every == 0

    def count_data_holders(self, replicas: int) -> int:
        return self.clients or replicas - 1

    def assign_slots(self, pool: ClientPool, round_index: int) -> list[int]:
        """Return the client of each slot in a round (from 0); by default a uniform sample."""
        return pool.sample(round_index)

    def count_shard_steps(self, job: Job) -> list[int]:
        pool = ClientPool(job, self.clients, self.weighting)
        counts = [0] * len(pool.weights)
        for round_index, done in enumerate(range(0, job.steps, self.every)):
            for client in self.assign_slots(pool, round_index):
                counts[client] += min(self.every, job.steps - done)
        return counts

    def averages(self, axis: str, job: Job) -> Job:
        if axis == "shards":
            return job.restrict_to_replica()
        return replace(job, rule=self.server, mesh=MeshShape(1, job.mesh.shards))

    def review(self, job: Job) -> list[str]:
        left = job.steps % self.every
        note = f"the last {left} steps do not complete a round of {self.every}, so the server never receives them"
        notes = review_restarts(job, self.every)
        return notes + ([note] if left else [])


def review_restarts(job: Job, every: int) -> list[str]:
    """Return a warning if the job's optimizer does not suit clients that restart it after ``every`` steps."""
    note = (
        f"optimizer.name: {job.rule.name} restarts from its initial step size in every round of {every} steps, so it "
        "may barely train; raise that step size, or use an optimizer such as sgd"
    )
    return [note] if job.rule.keeps_origin else []


class ServerState(NamedTuple):
    """The server's state.

    Attributes:
        outer: The global model with its buffers, and the state of the server's optimizer.
        control: The method's own tensors, shaped like the parameters, such as a control variate.
        memories: What each client that has trained keeps between rounds, by its number.
    """

    outer: OuterLoopState
    control: Values
    memories: DynamicState


class ClientState(NamedTuple):
    """The state of a slot during a round.

    Attributes:
        client: The number of the client that the slot plays.
        anchor: Shards of the model that the server sent.
        control: The server's ``control``, if the method broadcasts it.
        memory: What the client keeps between rounds.
        scratch: The method's own state within a round; plain data of any structure, empty at the start.
    """

    trained: WorkerState
    client: int
    anchor: Values
    control: Values
    memory: Values
    scratch: DynamicState


class ClientResult(NamedTuple):
    """What a client returns at the end of a round.

    Attributes:
        change: The model that it received minus the one that it proposes.
        control: Its contribution to the server's ``control``, if the method exchanges that.
        memory: What it keeps until its next round.
    """

    change: Values
    control: Values
    memory: Values


class FederatedProgram(ReplicaProgram, ABC):
    """Base class for the program of a federated server and its clients; without overrides, it is FedAvg.

    A method overrides :meth:`train`, :meth:`finish_round` and :meth:`aggregate`, and may replace the channels.

    Args:
        control: The initial value of a ``control`` with shapes of its own, such as statistics of features, which the
            clients update and the server averages. It needs ``exchanges_control`` and replicas of one shard.

    Raises:
        InputError: If the mesh or the data does not suit a federation.
    """

    #: Whether each client keeps a tensor per parameter between rounds, initially zero.
    has_memory: ClassVar[bool] = False
    #: Whether the server keeps a ``control`` tensor per parameter, initially zero.
    has_control: ClassVar[bool] = False
    #: Whether ``control`` is sent to the clients and their contributions are sent back, with ``wire.statistics``.
    exchanges_control: ClassVar[bool] = False
    #: Whether each tensor of a change is encoded and sent by itself.
    uploads_per_tensor: ClassVar[bool] = False

    def __init__(self, job: Job, settings: FederatedSchedule, control: Values | None = None) -> None:
        if control and job.mesh.shards > 1:
            raise InputError(f"mesh.shards: got {job.mesh.shards}; expected 1 for schedule {settings.name!r}")
        self.every, self._assign_slots = settings.every, settings.assign_slots
        self.pool = ClientPool(job, settings.clients, settings.weighting)
        super().__init__(job, settings.averages("shards", job).exempt_server(self.pool.slots))
        self.layout = self.replica.layout
        self.outer = Outer(settings.averages("replicas", job), self.replica)
        pieces = self.layout.moving
        self.download = TensorChannel(pieces, "param_pull", "params")
        self.upload = TensorChannel(pieces, "outer_push", "grads", self.uploads_per_tensor)
        self._control = control
        if control:
            pieces = tuple(Piece(name, tuple(x.shape), len(x), synced=True) for name, x in control.items())
        self.control_download = TensorChannel(pieces, "control_pull", "statistics")
        self.control_upload = TensorChannel(pieces, "control_push", "statistics")
        # An override may call ``train`` twice in a step, or with step counters of its own.
        self._stacks_steps = type(self).train is FederatedProgram.train and _is_plain_step(self.replica.job)

    def init_slot_memory(self, params: Values) -> Values:
        """Return a client's ``memory`` before its first round, given the model that it received."""
        return _zeros(params, self.has_memory)

    def downloads_control(self, round_index: int) -> bool:
        """Return whether the clients of a round (from 0) receive ``control``. If not, theirs is zero."""
        return self.exchanges_control

    def uploads_control(self, round_index: int) -> bool:
        """Return whether the server receives the ``control`` of a round's results. If not, it is empty."""
        return self.exchanges_control

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        """Run one local step of the slot's client. ``worker`` communicates only within its replica."""
        job, old, result = self.replica.job, state.trained, None
        if self._stacks_steps and worker.ops.offers_gradients and not job.measures(step):
            inputs = job.objective(step, job.rounds[0], state.client), state.anchor | old.still
            result = await offer_step(StepCall(*inputs, {}, self.replica.train, old, step, worker.seed))
        trained, report = result or await self.replica.train(worker, old, step, data_shard=state.client)
        return state._replace(trained=trained), report

    async def finish_round(self, worker: Worker, state: ClientState, change: Values) -> ClientResult:
        """Return a client's result, given the model that it received minus the one that it trained."""
        return ClientResult(change, state.control if self._control else {}, state.memory)

    async def aggregate(
        self, worker: Worker, state: ServerState, clients: list[int], results: Sequence[ClientResult]
    ) -> ServerState:
        """Return the server's state after a round in which ``clients`` returned ``results``."""
        weights = self.pool.normalize_weights(clients)
        if self._control and results[0].control:
            state = state._replace(control=compute_weighted_sum([x.control for x in results], weights))
        mean = await self.sum_weighted(worker, [x.change for x in results], weights)
        return state._replace(outer=await self.outer.apply(worker, state.outer, mean))

    def aggregate_buffers(self, clients: list[int], buffers: Sequence[Values]) -> Values:
        """Return the weighted mean of the clients' model buffers. Integer buffers come from the first client."""
        floating = [{name: x for name, x in each.items() if x.is_floating_point()} for each in buffers]
        return buffers[0] | compute_weighted_sum(floating, self.pool.normalize_weights(clients))

    async def sum_weighted(self, worker: Worker, terms: Sequence[Values], weights: Sequence[float]) -> Values:
        """Return the weighted sum of parameter-shaped tensors, in a fixed order, and simulate its time."""
        await charge_elementwise(worker, self.layout, terms[0], "aggregate", len(terms))
        return compute_weighted_sum(terms, weights)

    async def start(self, worker: Worker) -> ServerState | ClientState:
        local = worker.within("shards")
        trained = await self.replica.start(local)
        params = self.layout.unstack(trained.params)
        if worker.mesh.replicas.index == SERVER:
            control = self._control or _zeros(params, self.has_control)
            return ServerState(self.outer.attach(local, trained), control, DynamicState())
        control, memory = _zeros(self._control or params, self.exchanges_control), self.init_slot_memory(params)
        return ClientState(trained, 0, params, control, memory, DynamicState())

    async def step(
        self, worker: Worker, state: ServerState | ClientState, step: int
    ) -> tuple[ServerState | ClientState, Report]:
        round_index, position = divmod(step - 1, self.every)
        begins, ends = position == 0, position == self.every - 1
        if isinstance(state, ClientState):
            if begins:
                state = await self._join_round(worker, state, round_index)
            # An attack may average over the workers that train, which excludes the server.
            trainer = worker if self.job.attack is None else worker.among(range(1, self.job.mesh.replicas))
            state, report = await self.train(trainer.within("shards"), state, step)
            if ends:
                await self._send_result(worker, state, round_index)
            return state, report
        if begins:
            await self._send_model(worker, state, self._assign_slots(self.pool, round_index), round_index)
        if ends:
            state = await self._collect_results(worker, state, self._assign_slots(self.pool, round_index), round_index)
        return await self.finish_step(worker, state, step, {"val_loss": None})

    async def _send_model(self, worker: Worker, state: ServerState, clients: list[int], round_index: int) -> None:
        slots, trained = self._list_peers(worker)[1:], state.outer.trained
        notes = {
            slot: (client, trained.buffers, state.memories.get(str(client)))
            for slot, client in zip(slots, clients, strict=True)
        }
        params = self.layout.unstack(trained.params)
        await self.download.send(worker, params, notes, wait=False, note_bytes=count_bytes(trained.buffers))
        if self.downloads_control(round_index):
            await self.control_download.send(worker, state.control, dict.fromkeys(slots), wait=False)

    async def _join_round(self, worker: Worker, state: ClientState, round_index: int) -> ClientState:
        server, local = self._list_peers(worker)[:1], worker.within("shards")
        ((anchor, (client, buffers, memory)),) = await self.download.receive(worker, server)
        if self.downloads_control(round_index):
            ((control, _),) = await self.control_download.receive(worker, server)
        else:
            control = _zeros(state.control, self.exchanges_control)
        anchor = state.anchor | anchor
        params = self.layout.stack(anchor)
        rules = self.replica.init_optimizers(local, params)
        trained = state.trained._replace(params=params, rules=rules, buffers=buffers)
        return ClientState(trained, client, anchor, control, memory or self.init_slot_memory(anchor), DynamicState())

    async def _send_result(self, worker: Worker, state: ClientState, round_index: int) -> None:
        server, params = self._list_peers(worker)[0], self.layout.unstack(state.trained.params)
        change = {name: x - params[name] for name, x in state.anchor.items()}
        result = await self.finish_round(worker.within("shards"), state, change)
        if self.uploads_control(round_index):
            await self.control_upload.send(worker, result.control, {server: None}, wait=False)
        notes = {server: (state.trained.buffers, result.memory)}
        await self.upload.send(worker, result.change, notes, wait=True, note_bytes=count_bytes(state.trained.buffers))

    async def _collect_results(
        self, worker: Worker, state: ServerState, clients: list[int], round_index: int
    ) -> ServerState:
        slots = self._list_peers(worker)[1:]
        changes, notes = zip(*await self.upload.receive(worker, slots), strict=True)
        buffers, memories = zip(*notes, strict=True)
        controls: list[Values] = [{}] * len(slots)
        if self.uploads_control(round_index):
            controls = [control for control, _ in await self.control_upload.receive(worker, slots)]
        combined = self.aggregate_buffers(clients, buffers)
        outer = state.outer._replace(trained=state.outer.trained._replace(buffers=combined))
        kept = {str(client): memory for client, memory in zip(clients, memories, strict=True) if memory}
        state = state._replace(outer=outer, memories=DynamicState(state.memories | kept))
        results = list(map(ClientResult, changes, controls, memories, strict=False))
        return await self.aggregate(worker.within("shards"), state, clients, results)

    def _list_peers(self, worker: Worker) -> Sequence[int]:
        """Return the worker that holds the same shard in each replica, the server's first."""
        assert worker.index is not None
        return self.job.mesh.group("replicas", worker.index)

    def list_model_replicas(self, step: int) -> Sequence[int]:
        return (SERVER,)

    def get_trained(self, state: ServerState | ClientState) -> WorkerState:
        return state.outer.trained if isinstance(state, ServerState) else state.trained

    async def gather_model(self, worker: Worker, state: ServerState) -> Values:
        return state.outer.trained.buffers | await self.replica.parameters(worker, state.outer.trained)

    def held(self, worker: Worker, state: ServerState | ClientState) -> dict[str, float]:
        if isinstance(state, ServerState):  # a real server does not hold the clients' memories
            return self.outer.held(worker, state.outer)
        return {**self.replica.held(worker, state.trained), "outer": float(count_bytes(state[1:]))}


def _is_plain_step(job: Job) -> bool:
    """Return whether a client's step is one vectorizable pass and an update whose only scalar state counts steps."""
    task = job.task
    is_mixed = job.precision.compute or job.precision.loss_scale
    extras = job.transforms or job.attack or job.shard_dims or is_mixed or task.skips or task.buffers()
    return (
        task.vectorises and job.mesh.workers == len(job.rounds) == 1 and type(job.rule) in (SGD, AdamW) and not extras
    )


def _zeros(like: Values, needed: bool) -> Values:
    return {name: torch.zeros_like(x) for name, x in like.items()} if needed else {}


def compute_weighted_sum(terms: Sequence[Values], weights: Sequence[float]) -> Values:
    """Return the weighted sum of named tensors, in a fixed order."""
    total = {name: weights[0] * x for name, x in terms[0].items()}
    for term, weight in zip(terms[1:], weights[1:], strict=True):
        for name, x in term.items():
            total[name].add_(x, alpha=weight)
    return total
