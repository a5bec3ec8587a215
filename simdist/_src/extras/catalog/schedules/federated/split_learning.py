"""Split learning (Vepakomma et al., arXiv 1812.00564) and SplitFed (Thapa et al., arXiv 2004.12088)."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from pydantic import model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt
from simdist._src.extras.catalog.schedules.federated.base import (
    SERVER,
    ClientState,
    FederatedProgram,
    FederatedSchedule,
    ServerState,
    compute_weighted_sum,
)
from simdist._src.extras.catalog.schedules.federated.split_learning_model import Side, cut_model
from simdist._src.extras.catalog.schedules.federated.split_learning_passes import BypassLink, CutLink, SidePasses
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.local_step import charge_elementwise
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState
from simdist._src.training.parallelism.pipeline.passes import PipelineStep
from simdist._src.training.parallelism.replica import Replica, WorkerState
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.program import Report


@schedules.register("split_learning")
class SplitLearning(FederatedSchedule):
    """Split learning: clients run the layers before a cut and the server the rest (arXiv 1812.00564, 2004.12088).

    Each side runs its own optimizer and clips its own gradient. The clients' optimizer restarts in each round; with
    plain SGD, one client equals centralized training. Tied weights need a ``tail``.

    Bytes: In every step, ``wire.activations`` and ``wire.activation_grads`` cross the cut, and also the ``tail`` if
    there is one. The clients' trained parameters are exchanged once per round, as under ``fedavg``. Frozen weights and
    gradients that nothing needs are never sent. Labels and masks that the server reads are not counted.

    Checked against: Centralized training (``relay``), ``fedavg`` (``splitfed_v1``) and a plain loop
    (``tests/extras/catalog/schedules/federated/test_split_learning.py``).

    Attributes:
        cut: The FSDP unit with which the server's part begins, such as ``blocks.2``. If null, the first that leaves
            the clients some parameters.
        tail: The FSDP unit from which the clients take over again, so that they keep their labels (the U shape). If
            null, the server computes the loss.
        variant: Under ``splitfed_v2``, the server updates its part for one client after another. Under
            ``splitfed_v1``, it trains a copy for each client and averages the copies after the round, which gives
            FedAvg's model. Under ``relay``, one client trains per round, in turn, and passes its weights on through
            the server; ``mesh.replicas`` must be 2.
        local_loss_steps: Steps at the start of each round in which a client connects its head directly to its tail
            and sends nothing, as in SFPrompt (arXiv 2407.17533).
    """

    name: str = "split_learning"
    cut: str | None = None
    tail: str | None = None
    variant: Literal["splitfed_v2", "splitfed_v1", "relay"] = "splitfed_v2"
    local_loss_steps: NonNegativeInt = 0

    sends_activations: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {
        **dict.fromkeys(
            ("attack", "closure", "gradient_rule", "privacy"), "divides each gradient between a client and the server"
        ),
        "sharded_gradients": "reduces gradients after the last micro-batch",
        "secondary_shards": "by default gathers only once per step",
    }

    @model_validator(mode="after")
    def _check_local_loss(self) -> SplitLearning:
        if self.local_loss_steps and (self.tail is None or self.local_loss_steps >= self.every):
            raise ValueError(
                f"got local_loss_steps {self.local_loss_steps} with tail {self.tail!r} and every {self.every}; "
                "expected 0, or a tail and fewer steps than a round has"
            )
        return self

    def bypasses_server(self, step: int) -> bool:
        """Return whether clients train on their local loss in ``step``."""
        return (step - 1) % self.every < self.local_loss_steps

    def kind(self, step: int) -> Hashable:
        return super().kind(step), self.bypasses_server(step)

    def review_plan(self, job: Job) -> list[str]:
        return ["activation and gradient memory is for the whole model, although each side holds only its part"]

    def program(self, job: Job) -> SplitProgram:
        if self.variant == "relay" and job.mesh.replicas != 2:
            raise InputError(
                f"mesh.replicas: got {job.mesh.replicas} with schedule.variant 'relay', under which one client trains "
                "at a time; expected 2, with the number of clients in schedule.clients"
            )
        client, server = cut_model(job.task, self.cut, self.tail)
        head, body = client.stages[0].model.output_shapes, server.stages[0].model.output_shapes
        if self.local_loss_steps and head != body:
            raise InputError(
                f"schedule.local_loss_steps: got {self.local_loss_steps} for a server that maps the shapes "
                f"{list(head)} to {list(body)}; expected 0, or equal shapes, so that the head fits the tail"
            )
        return SplitProgram(job, self, client, server)


class SplitServerState(NamedTuple):
    """The server's state.

    Attributes:
        clients: The clients' part of the model, as the last round left it.
        body: The server's part, with the optimizer for the mean of its ``copies``.
        copies: Under ``splitfed_v1``, the part that each slot trains during a round; otherwise empty.
    """

    clients: ServerState
    body: OuterLoopState
    copies: list[WorkerState]


class SplitProgram(FederatedProgram):
    """FedAvg on the clients' part of the model, with a server that runs the other part in every step."""

    def __init__(self, job: Job, settings: SplitLearning, client: Side, server: Side) -> None:
        def build_replica(side: Side) -> Replica:
            own = settings.averages("shards", replace(job, task=side))
            return Replica(own, SidePasses(own, side))

        super().__init__(replace(job, task=client), settings)
        self.settings, self._client_side, self._server_side = settings, client, server
        self.replica, self._body = build_replica(client), build_replica(server)
        self._whole = Replica(settings.averages("shards", job))
        self._body_outer = Outer(settings.averages("replicas", replace(job, task=server)), self._body)
        self._body_changes = bool(self._body.layout.moving or server.buffers())
        self._has_copies = settings.variant == "splitfed_v1" and self._body_changes

    async def start(self, worker: Worker) -> Any:
        state = await super().start(worker)
        if isinstance(state, ClientState):
            return state
        local = worker.within("shards")
        body = await self._body.start(local)
        outer = self._body_outer.attach(local, body) if self._has_copies else OuterLoopState(body, [], [], {})
        copies = [await self._body.start(local) for _ in range(self.pool.slots if self._has_copies else 0)]
        return SplitServerState(state, outer, copies)

    async def train(self, worker: Worker, state: ClientState, step: int) -> tuple[ClientState, Report]:
        assert worker.index is not None
        cut = CutLink(self._client_side, self._list_peers(worker)[SERVER], worker.index)
        options = PipelineStep(BypassLink() if self.settings.bypasses_server(step) else cut)
        trained, report = await self.replica.train(worker, state.trained, step, None, state.client, options)
        return state._replace(trained=trained), self._select_metrics(self._client_side, [report])

    async def step(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        if isinstance(state, ClientState):
            return await super().step(worker, state, step)
        round_index, position = divmod(step - 1, self.every)
        relays, local = self.settings.variant == "relay", worker.within("shards")
        clients = [round_index % len(self.pool.weights)] if relays else self._assign_slots(self.pool, round_index)
        report: Report = {}
        if position == 0:
            await self._send_model(worker, state.clients, clients, round_index)
        if not self.settings.bypasses_server(step):
            state, report = await self._serve(local, state, clients, step)
        if position == self.every - 1:
            if self._has_copies:
                state = await self._average_copies(local, state, clients)
            state = state._replace(clients=await self._collect_results(worker, state.clients, clients, round_index))
        return await self.finish_step(worker, state, step, report | {"val_loss": None})

    async def evaluate(self, worker: Worker, state: SplitServerState) -> Report:
        return await self._whole.score(worker, *await self._assemble(worker, state))

    async def _serve(
        self, worker: Worker, state: SplitServerState, clients: list[int], step: int
    ) -> tuple[SplitServerState, Report]:
        """Run a step of the server's part for each client."""

        async def train(body: WorkerState, slot: int, client: int) -> tuple[WorkerState, Report]:
            options = PipelineStep(CutLink(self._server_side, slot, slot))
            return await self._body.train(worker, body, step, None, client, options)

        body, served = state.body.trained, list(zip(self._list_peers(worker)[1:], clients, strict=True))
        if self._body_changes and not self._has_copies:
            reports = []
            for slot, client in served:
                body, report = await train(body, slot, client)
                reports.append(report)
            state = state._replace(body=state.body._replace(trained=body))
        else:  # no client depends on another, so their round trips overlap
            bodies = state.copies or [body] * len(served)
            results = await together(*(train(body, *pair) for body, pair in zip(bodies, served, strict=True)))
            reports = [report for _, report in results]
            state = state._replace(copies=[result for result, _ in results] if self._has_copies else [])
        return state, self._select_metrics(self._server_side, reports)

    @staticmethod
    def _select_metrics(side: Side, reports: Sequence[Report]) -> Report:
        """Return the mean of ``reports``, with the loss and the gradient norm only for the side that has the loss."""
        keys = [key for key in ("train_loss", "grad_norm") if key in reports[0] and side.stages[-1].is_last]
        values = {key: [x[key] for x in reports if x[key] is not None] for key in keys}
        return {"lr": reports[0]["lr"]} | {key: torch.stack(each).mean(0) for key, each in values.items() if each}

    async def _average_copies(self, worker: Worker, state: SplitServerState, clients: list[int]) -> SplitServerState:
        """Apply the copies' mean change to the server's part, and restart them from it with fresh optimizers."""
        layout, weights = self._body.layout, self.pool.normalize_weights(clients)
        changes = [self._body_outer.change(state.body, layout.unstack(copy.params)) for copy in state.copies]
        await charge_elementwise(worker, layout, changes[0], "aggregate", len(changes))
        body = await self._body_outer.apply(worker, state.body, compute_weighted_sum(changes, weights))
        trained = body.trained._replace(
            buffers=self.aggregate_buffers(clients, [copy.buffers for copy in state.copies])
        )
        copies = [trained._replace(rules=self._body.init_optimizers(worker, trained.params)) for _ in clients]
        return state._replace(body=body._replace(trained=trained), copies=copies)

    async def _assemble(self, server: Worker, state: SplitServerState) -> tuple[Values, Values]:
        """Return the whole model's parameters and buffers, at no simulated cost."""
        clients, body = state.clients.outer.trained, state.body.trained
        params = await self.replica.parameters(server, clients) | await self._body.parameters(server, body)
        return params, clients.buffers | body.buffers

    async def gather_model(self, worker: Worker, state: Any) -> Values:
        params, buffers = await self._assemble(worker, state)
        return buffers | params

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        if isinstance(state, ClientState):
            return super().held(worker, state)
        parts = [super().held(worker, state.clients), self._body_outer.held(worker, state.body)]
        parts += [self._body.held(worker, copy) for copy in state.copies]
        return {key: sum(other.get(key, 0.0) for other in parts) for part in parts for key in part}
