"""Asynchronous local SGD (Liu et al., arXiv 2401.09135): DiLoCo in which no replica waits for another."""

from __future__ import annotations

from typing import ClassVar

from simdist._src.base.errors import InputError
from simdist._src.extras.catalog.schedules.local.async_coordinator import AsyncSettings
from simdist._src.extras.catalog.schedules.local.async_program import AsyncLocalProgram
from simdist._src.training.parallelism.job import Job
from simdist._src.training.schedules.local.base import LocalSchedule
from simdist._src.training.schedules.schedule import Conflicts, schedules


@schedules.register("async_local_sgd")
class AsyncLocalSGD(AsyncSettings, LocalSchedule):
    """Asynchronous local SGD: each replica pushes its change to a server when it is done, and pulls new parameters.

    All replicas train. One also hosts the server, sharded like its parameters, and answers pushes between its own
    steps.

    The run uses the same batches, each with the same learning rate, as ``diloco`` with equal ``steps`` and mesh. The
    batches of each synchronous replica form a stream, and a replica that has pushed continues the least advanced
    stream, so faster replicas take more steps. Row s of ``steps.parquet`` is written when the server has applied s
    local steps per replica, and evaluates the server's parameters; the rows of one push share its time.
    ``diagnostics.parquet`` records the staleness and length of every push.

    Paper: arXiv 2401.09135.

    Bytes: A push from another replica costs one model in ``wire.outer`` and, unless it is that replica's last, one
    model back in ``wire.params``. The host's own pushes cost no bytes.

    Deviations: Hosting the server on a training replica and reusing DiLoCo's batches are our choices.

    Checked against: A plain replay, and recorded outputs of the delayed Nesterov optimizer in utnslab/halos
    (``tests/extras/catalog/schedules/test_async_local_sgd.py``).
    """

    name: str = "async_local_sgd"

    uniform: ClassVar[bool] = False
    sends_models: ClassVar[bool] = True
    supports_stages: ClassVar[bool] = False
    timeless: ClassVar[bool] = False
    samples_once: ClassVar[bool] = False
    conflicts: ClassVar[Conflicts] = {
        "ema": "evaluates the server's model, of which it keeps no average",
        "compression.replicas": "takes one push at a time, encoded with wire.outer",
        **dict.fromkeys(("omniscient", "evaluation.of"), "never has its replicas at the same step"),
    }
    straggles_by_step: ClassVar[bool] = True
    train_loss_is: ClassVar[str] = (
        "mean of the last local steps that the server applied, as many as there are replicas, before their updates"
    )

    @property
    def cycle(self) -> int:
        return self.every

    def program(self, job: Job) -> AsyncLocalProgram:
        """Build the worker program.

        Raises:
            InputError: If a setting does not fit the mesh.
        """
        replicas, share = job.mesh.replicas, self.outer.momentum_share
        if self.server >= replicas:
            raise InputError(f"schedule.server: got {self.server}; expected a replica from 0 to {replicas - 1}")
        if share * (size := self.outer.buffer_size or replicas) > 1:
            raise InputError(
                f"schedule.outer.momentum_share: got {share} with a buffer of {size} pushes; expected at most 1/{size}"
            )
        return AsyncLocalProgram(job, self)
