"""Base classes for schedules in which replicas train independently and synchronize from time to time."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar

from simdist._src.base.settings import is_built_in
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import TRAINING_FEATURES
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Schedule
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Program, Report


class LocalSchedule(Schedule):
    """Base class for schedules whose replicas each run the scenario's optimizer on their own FSDP shards."""

    supports_stages: ClassVar[bool] = True
    compresses: ClassVar[bool] = True
    differs: ClassVar[bool] = True
    sends_changes: ClassVar[bool] = True
    samples_once: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES - {"gradient_sync"}

    def averages(self, axis: str, job: Job) -> Job:
        return job if axis == "replicas" else job.restrict_to_replica()


class PeerSchedule(Schedule):
    """Base class for schedules whose replicas train independently and send each other models, not changes."""

    uniform: ClassVar[bool] = False
    differs: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = LocalSchedule.trains | {"compression.shards"}

    def averages(self, axis: str, job: Job) -> Job:
        return job.restrict_to_replica()


def find_peers(job: Job, worker: Worker) -> tuple[int, Sequence[int]]:
    """Return the index of the worker's replica, and for each replica the worker that holds the same shard."""
    assert worker.index is not None, "stacked workers send no point-to-point messages"
    return job.mesh.place("replicas", worker.index), job.mesh.group("replicas", worker.index)


class LocalProgram(ReplicaProgram):
    """Base class for programs whose step is a local training step followed by :meth:`synchronize`.

    The state is a named tuple whose field ``trained`` is the
    :class:`simdist._src.training.parallelism.replica.WorkerState` of the local optimizer. Each replica keeps its own
    model buffers; evaluation and the final model use their mean.
    """

    differs: ClassVar[bool] = True
    #: The step that shows a report whether a user's synchronization leaves the replicas equal; 0 for none.
    _compared_step = 0
    #: Whether replicas average their optimizer's state, so that a joining replica downloads it too.
    averages_optimizer_state: ClassVar[bool] = False

    def __init__(self, job: Job, settings: Schedule) -> None:
        super().__init__(job, settings.averages("shards", job))
        self.replica.aggregation = settings.averages("replicas", job).compressions.replicas
        if not is_built_in(settings) and settings.cycle > 1:
            self._compared_step = settings.cycle

    @abstractmethod
    async def synchronize(self, worker: Worker, state: Any, step: int) -> Any:
        """Communicate between replicas, if that is due after ``step``, and return the new state."""

    async def step(
        self, worker: Worker, state: Any, step: int, prepare: Callable[[Any], Awaitable[Any]] | None = None
    ) -> tuple[Any, Report]:
        """Train, synchronize and evaluate. ``prepare`` maps the state just before :meth:`synchronize`."""
        before = state
        state, report = await self.train(worker, state, step)
        if self.job.evaluates(step):
            # Measured first, because synchronization removes the drift.
            report["replica_drift"] = await self._measure_drift(worker, state)
        state = await self.synchronize(worker, state if prepare is None else await prepare(state), step)
        if step == self._compared_step and not self.job.evaluates(step):
            report["scored_drift"] = await self._measure_drift(worker, state)
        return await self.finish_step(worker, state, step, report, before)

    async def evaluate(self, worker: Worker, state: Any) -> Report:
        """Evaluate the model from :meth:`parameters`, which a subclass may override."""
        return await self.replica.losses(worker, await self.parameters(worker, state) or {}, state.trained)

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        outer = Program.held(self, worker, state._replace(trained=None))["state"]
        return {**self.replica.held(worker, state.trained), "outer": outer}

    def get_shards(self, state: Any) -> Values:
        """Return this worker's shards of the trained parameters, by name."""
        return self.replica.layout.unstack(state.trained.params)

    def replace_shards(self, state: Any, shards: Values) -> Any:
        """Return ``state`` with the given parameter shards replaced."""
        params = self.replica.layout.stack({**self.get_shards(state), **shards})
        return state._replace(trained=state.trained._replace(params=params))
