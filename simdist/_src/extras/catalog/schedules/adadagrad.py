"""AdAdaGrad (Lau, Liu and Kolar, arXiv 2402.11215): the batch grows when its gradient becomes too noisy."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.training.parallelism.gradient_noise import measure_gradient_noise
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.replica import TRAINING_FEATURES, Replica, WorkerState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist._src.training.parallelism.resharding.worker_states import reshard_worker_states
from simdist._src.training.schedules.base_program import ReplicaProgram
from simdist._src.training.schedules.schedule import Conflicts, Periodic, Schedule, schedules
from simdist._src.worker.linalg.meta_tensor_branching import decide
from simdist._src.worker.program import Worker
from simdist._src.worker.program.program import Report

#: Ratio of the largest batch to the first, unless ``max_batch`` is set.
DEFAULT_GROWTH = 16


class AdAdaGradState(NamedTuple):
    """A worker's training state, and the number of examples in the next step over all workers."""

    trained: WorkerState
    batch_size: int


@schedules.register("adadagrad")
class AdAdaGrad(Periodic, Schedule):
    """AdAdaGrad: synchronous training that adds micro-batches whenever a test finds the gradient too noisy.

    With per-example gradients g_i and their mean g, the norm test asks for ``sum(Var(g_i)) / (eta^2 ||g||^2)`` examples
    and the inner-product test for ``Var(<g_i, g>) / (theta^2 ||g||^4)``. The augmented test takes the larger of the
    latter and ``sum(Var(h_i)) / (nu^2 ||g||^2)``, where h_i is the part of g_i orthogonal to g. Variances are estimated
    from micro-batch gradients, in extra passes. From the next step on, ``accumulate`` rises to cover the request; it
    never falls. Any optimizer works; the paper's AdaGrad is ``torch.optim:Adagrad``.

    ``steps.parquet`` has ``batch_size`` and each test's ``requested_batch_size``. ``steps`` and ``lr_schedule`` still
    count steps, so runs with equal ``steps`` see different amounts of data. ``lr_schedule.scaling`` follows the current
    batch, and a plan estimates the first.

    Paper: arXiv 2402.11215.

    Bytes: As ``every_step``. A test (``batch_test`` in the ledger) repeats the step's passes, almost twice for inner
    products, and gathers the parameters once. It all-reduces one full gradient and up to two scalars over all workers
    in ``wire.statistics``, so test rarely with Dion-like optimizers.

    Deviations: The variance is ``workload.batch`` times that of all workers' micro-batch gradients; a lone micro-batch
    is joined by a second. The authors use per-example gradients, the case ``workload.batch: 1``, and take inner
    products per tensor instead of over the model. AdaGrad-Norm is not available, because an optimizer does not see the
    whole gradient at once.

    Checked against: A plain loop, and batch sizes recorded from timlautk/AdAdaGrad
    (``tests/extras/catalog/schedules/test_adadagrad.py``).

    Attributes:
        test: ``norm``, ``inner_product`` or ``augmented``.
        eta: Tolerance of the norm test. Smaller tolerances give larger batches.
        theta: Tolerance of the inner-product and augmented tests.
        nu: Tolerance of the augmented test for orthogonal noise.
        every: Steps between tests. Testing stops once the batch cannot grow.
        max_batch: Largest number of examples per step over all workers, rounded down to whole micro-batches per worker.
            Null is 16 times the first step's.
    """

    name: str = "adadagrad"
    test: Literal["norm", "inner_product", "augmented"] = "norm"
    eta: PositiveFloat = 0.1
    theta: PositiveFloat = 0.1
    nu: PositiveFloat = 0.1
    every: PositiveInt = 1
    max_batch: PositiveInt | None = None

    adapts_costs: ClassVar[bool] = True
    compresses: ClassVar[bool] = True
    trains: ClassVar[frozenset[str]] = TRAINING_FEATURES
    conflicts: ClassVar[Conflicts] = {"privacy": "chooses the batch size from gradients without noise"}

    def count_max_micro_batches(self, job: Job) -> int:
        """Return the largest number of micro-batches per worker and step.

        Raises:
            InputError: If ``max_batch`` is below the first step's batch.
        """
        max_batch = self.max_batch or DEFAULT_GROWTH * job.batch_size
        if max_batch < job.batch_size:
            raise InputError(
                f"schedule.max_batch: got {max_batch}; expected at least the first step's {job.batch_size} examples "
                "(workers x accumulate x workload.batch)"
            )
        return max_batch * job.accumulate // job.batch_size

    def review(self, job: Job) -> list[str]:
        if self.count_max_micro_batches(job) > job.accumulate:
            return []
        return [f"schedule.max_batch: {self.max_batch} leaves no room for the batch to grow, so no test runs"]

    def review_plan(self, job: Job) -> list[str]:
        limit = self.count_max_micro_batches(job)
        note = (
            f"schedule: {self.name} grows the batch by gradient values, which a plan lacks. These figures are for the "
            f"first batch of {job.batch_size} examples, with tests but without their memory (full parameters and three "
            f"full gradients); --set schedule=every_step --set accumulate={limit} plans the largest batch"
        )
        return [note] if limit > job.accumulate else []

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        size, increment = saved[0][0]["batch_size"], new.batch_size // new.accumulate
        if size % increment:
            raise InputError(
                f"the batch has grown to {size} examples, which is not a multiple of workers x workload.batch = "
                f"{increment}"
            )
        trained = reshard_worker_states(old, new, select(saved, "trained"), select(initial, "trained"), note)
        return [[{"trained": state, "batch_size": size} for state in replica] for replica in trained]

    def program(self, job: Job) -> AdAdaGradProgram:
        return AdAdaGradProgram(job, self)


class AdAdaGradProgram(ReplicaProgram):
    """The AdAdaGrad worker program: a test of the step's batch, if one is due, and then a synchronous step."""

    def __init__(self, job: Job, settings: AdAdaGrad) -> None:
        super().__init__(job)
        self.settings = settings
        #: The examples that one more micro-batch per worker adds to a step.
        self.increment = job.batch_size // job.accumulate
        self.limit = settings.count_max_micro_batches(job)
        self._get_replica = cache(lambda size: Replica(replace(job, accumulate=size // self.increment)))

    async def start(self, worker: Worker) -> AdAdaGradState:
        return AdAdaGradState(await self._get_replica(self.job.batch_size).start(worker), self.job.batch_size)

    async def train(self, worker: Worker, state: AdAdaGradState, step: int) -> tuple[AdAdaGradState, Report]:
        count = state.batch_size // self.increment
        report: Report = {"batch_size": state.batch_size}
        if step % self.settings.every == 0 and count < self.limit:
            report["requested_batch_size"] = requested = await self.request_batch_size(worker, state, step)
            # Gradients that are all zero give 0 / 0, which is no reason to grow.
            needed = (requested / self.increment).nan_to_num(0.0).ceil()
            count = decide(needed.clamp(count, self.limit), planned=count)
        trained, metrics = await self._get_replica(state.batch_size).train(worker, state.trained, step)
        return AdAdaGradState(trained, count * self.increment), metrics | report

    async def request_batch_size(self, worker: Worker, state: AdAdaGradState, step: int) -> Tensor:
        """Return the number of examples for which the test would pass, before rounding."""
        settings, replica = self.settings, self._get_replica(state.batch_size)
        noise = await measure_gradient_noise(replica, worker, state.trained, step, parallel=settings.test != "norm")
        if noise.parallel is None:
            return noise.total / settings.eta**2
        requested = noise.parallel / settings.theta**2
        if settings.test == "augmented":
            return torch.maximum(requested, (noise.total - noise.parallel) / settings.nu**2)
        return requested
