"""SPARTA (Beton et al. 2025, OpenReview stFPf3gzq1): replicas average a small random part of their parameters."""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from simdist._src.base.errors import InputError
from simdist._src.base.settings import PositiveFloat, PositiveInt
from simdist._src.extras.catalog.schedules.local.sparse_subsets import SparseSubsets
from simdist._src.training.optimizers.base import Rule
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import OuterLoopState
from simdist._src.training.schedules.local.diloco import DiLoCo
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Worker


@schedules.register("sparta")
class SPARTA(OuterLoopSchedule):
    """SPARTA: after every step, replicas average a small random subset of their parameters.

    Paper: <https://openreview.net/forum?id=stFPf3gzq1>.

    Bytes: A worker whose shards have d elements averages ``ceil(fraction d)`` of them in one all-reduce. All workers
    derive the positions from the seed, so these are never sent. The values are sent as changes from their last common
    value, according to ``wire.outer``.

    Checked against: A plain loop (``tests/extras/catalog/schedules/test_sparta.py``).

    Attributes:
        fraction: Share of the parameters in each exchange (p in the paper). The default is EXO Gym's.
        selector: ``random`` draws each subset independently. ``rotation`` goes through a random permutation, so that
            ``ceil(1 / fraction)`` exchanges cover every parameter, and then draws a new one.
        every: Steps between exchanges.
        diloco: Settings of a DiLoCo outer step beside the exchanges (SPARTA-DiLoCo), such as ``{every: 100}``, or null
            for none. It replaces the exchange of its step, and only it uses ``compression.replicas``.
    """

    name: str = "sparta"
    fraction: Annotated[PositiveFloat, Field(le=1)] = 0.005
    selector: Literal["random", "rotation"] = "random"
    every: PositiveInt = 1
    diloco: DiLoCo | None = None

    conflicts: ClassVar[Conflicts] = DiLoCo.conflicts

    @property
    def outer_optimizer(self) -> Rule:
        return super().outer_optimizer if self.diloco is None else self.diloco.outer_optimizer

    @property
    def cycle(self) -> int:
        return self.every if self.diloco is None else math.lcm(self.every, self.diloco.every)

    def kind(self, step: int) -> Hashable:
        return "outer" if self.diloco is not None and step % self.diloco.every == 0 else step % self.every == 0

    def list_conflicts(self) -> Conflicts:
        reason = ("sends only changing subsets unless it has a diloco step", "schedule.diloco={every: 100}")
        own = dict.fromkeys(() if self.diloco else ("compression.replicas", "schedule.membership"), reason)
        return {**super().list_conflicts(), **own}

    def review(self, job: Job) -> list[str]:
        if self.diloco is not None and self.diloco.offload:
            return ["schedule.diloco.offload has no effect, because every sparse exchange reads the outer parameters"]
        return []

    def program(self, job: Job) -> SPARTAProgram:
        if self.diloco is not None and self.diloco.membership is not None:
            raise InputError("schedule.diloco.membership: got events; expected them under schedule.membership")
        return SPARTAProgram(job, self)


class SPARTAProgram(OuterLoopProgram):
    """The SPARTA worker program. Without an outer step, the anchor holds each parameter's last average."""

    settings: SPARTA

    def __init__(self, job: Job, settings: SPARTA) -> None:
        super().__init__(job, settings)
        rotates = settings.selector == "rotation"
        self.subsets = SparseSubsets(self.replica.layout.moving, settings.fraction, rotates, job.seed)

    def ends_round(self, step: int) -> bool:
        return self.settings.kind(step) == "outer"

    async def synchronize(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        if self.ends_round(step) or step % self.every or worker.mesh.replicas.size == 1 or not self.subsets.size:
            return await super().synchronize(worker, state, step)
        subsets = self.subsets
        local = subsets.flatten(self.get_shards(state))
        anchor = subsets.flatten(self.outer.layout.unstack(state.anchor))
        positions = subsets.select(step // self.every - 1, local.device)
        common = anchor.index_select(-1, positions)
        sender = worker.labelled("outer_sync", "sparse parameters", "grads")
        mean = common - await sender.mesh.replicas.mean(common - local.index_select(-1, positions))
        if self.settings.diloco is None:
            state = state._replace(anchor=self.outer.layout.stack(subsets.scatter(worker, anchor, positions, mean)))
        replaced: OuterLoopState = self.replace_shards(state, subsets.scatter(worker, local, positions, mean))
        return replaced
