"""NoLoCo (Kolehmainen et al., arXiv 2506.10911): outer steps with a random peer instead of an all-reduce."""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from typing import Annotated, ClassVar

import torch
from torch import Tensor

from simdist._src.base.settings import NonNegativeFloat, PositiveFloat, PositiveInt, Tunable
from simdist._src.training.optimizers.base import Decay, Rule
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import OuterLoopState
from simdist._src.training.schedules.local.base import LocalProgram
from simdist._src.training.schedules.local.elastic_state import check_group_sizes, regroup_compression
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import MeshShape, Worker, together
from simdist._src.worker.program.offers import uniform
from simdist._src.worker.program.random import stream
from simdist._src.worker.program.step_pattern import StepPattern


@schedules.register("noloco")
class NoLoCo(OuterLoopSchedule):
    """NoLoCo: each replica takes its outer step with a random peer instead of all replicas (arXiv 2506.10911).

    Each replica has its own slow weights s. With its group's mean change D in the round and mean slow weights S,
    ``m <- momentum m + lr D + pull (S - s)`` and ``s <- s + m``, as in gensyn-ai/noloco. The change is sent according
    to ``wire.outer`` and ``compression.replicas``, and the slow weights according to ``wire.params``.

    Bytes: Two models per round, all-reduced within each group.

    Deviations: The paper's random routing between pipeline stages is not included.

    Checked against: Recorded outputs of gensyn-ai/noloco, and a plain loop
    (``tests/extras/catalog/schedules/test_noloco.py``).

    Attributes:
        every: Steps between outer steps.
        group_size: Replicas per group. Groups are resampled in each round, and leftover replicas enlarge them.
        lr: The outer learning rate (beta in the paper).
        momentum: The outer momentum (alpha).
        pull: Weight of the pull toward the group's slow weights (gamma). Null is ``lr``, as in the public code.
    """

    name: str = "noloco"
    every: PositiveInt = 50
    group_size: PositiveInt = 2
    lr: Annotated[PositiveFloat, Tunable()] = 0.7
    momentum: Decay = 0.5
    pull: NonNegativeFloat | None = None

    uniform: ClassVar[bool] = False
    sends_models: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"group_mean": "draws new groups in every round"}

    @property
    def outer_optimizer(self) -> Rule:
        return SGD(lr=self.lr, momentum=self.momentum)

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return super().find_step_pattern(mesh, steps)._replace(random=mesh.replicas >= 2 * self.group_size)

    def kind(self, step: int) -> Hashable:
        return step % self.every == 0 and step  # the groups differ in every round

    def draw_groups(self, replicas: int, seed: int, step: int) -> list[list[int]]:
        """Return the groups that synchronize after ``step``, which partition the replicas."""
        order = torch.randperm(replicas, generator=stream(seed, "noloco", step=step), device="cpu").tolist()
        count = max(1, replicas // self.group_size)
        return [sorted(order[first::count]) for first in range(count)]

    def program(self, job: Job) -> NoLoCoProgram:
        return NoLoCoProgram(job, self)


class NoLoCoProgram(OuterLoopProgram):
    """The NoLoCo worker program, in which the anchor is the replica's own slow weights."""

    settings: NoLoCo

    def __init__(self, job: Job, settings: NoLoCo) -> None:
        super().__init__(job, settings)
        self._groups = lru_cache(maxsize=16)(self._map_groups)
        sizes = set(map(len, settings.draw_groups(job.mesh.replicas, job.seed, 0)))
        check_group_sizes(self.outer, sizes, "schedule.group_size")

    async def synchronize(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        if not self.ends_round(step):
            return state
        replicas = worker.mesh.replicas
        assert replicas.index is not None
        group = self._groups(replicas.size, worker.seed, step)[replicas.index]
        return await self._step_with_group(worker.among(group), state, step)

    def _map_groups(self, replicas: int, seed: int, step: int) -> dict[int, list[int]]:
        return {replica: group for group in self.settings.draw_groups(replicas, seed, step) for replica in group}

    @uniform
    async def _step_with_group(self, worker: Worker, state: OuterLoopState, step: int) -> OuterLoopState:
        settings, group = self.settings, worker
        state = regroup_compression(self.outer, group, state)
        slow = self.outer.layout.unstack(state.anchor)
        weight = 1.0 if settings.pull is None else settings.pull / settings.lr
        (state, change), mean = await together(
            self.outer.mean(group, state, step), self._average_weights(group, slow if weight else {})
        )
        # In terms of SGD, the pull is a further part of the outer gradient.
        pulled = {name: change[name] + weight * (slow[name] - x) for name, x in mean.items()}
        return await self.outer.apply(group, state, {**change, **pulled})

    async def _average_weights(self, group: Worker, slow: Values) -> Values:
        layout = self.outer.layout
        averages = [
            layout.average(tuple(p for p in buffer if p.name in slow), slow, group.labelled("gossip", u.name, "params"))
            for u in layout.units
            for buffer in u.buffers
        ]
        return {name: x for means in await together(*averages) for name, x in means.items()}

    async def gather_model(self, worker: Worker, state: OuterLoopState) -> dict[str, Tensor]:
        # The replicas have no common anchor to subtract their mean change from.
        return await LocalProgram.gather_model(self, worker, state)
