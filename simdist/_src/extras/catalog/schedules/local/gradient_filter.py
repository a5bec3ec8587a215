"""Base classes for schedules that keep moments of their own, with which they turn gradients into update directions.

Such a method is a variant of Adam. Where the scenario's optimizer is AdamW, the schedule therefore takes over its
moments, and the direction is applied as it is. Any other optimizer receives the direction in place of the gradient.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from simdist._src.training.optimizers.base import NoState, Rule, Stack
from simdist._src.training.optimizers.moments import AdamSettings
from simdist._src.training.optimizers.param_groups import Assignment
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.grad_reduction import CompressionStates
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.loss_scaling import is_skipped
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist._src.training.parallelism.resharding.worker_states import reshard_values
from simdist._src.training.schedules.local.outer_loop import OuterLoopProgram, OuterLoopSchedule
from simdist._src.worker.linalg.upcast import upcast_to_float32
from simdist._src.worker.program import Worker, together
from simdist._src.worker.program.program import Report


class DirectionStep(Rule):
    """The optimizer ``rule``, with ``x <- (1 - lr wd) x - lr direction`` wherever it would use AdamW."""

    rule: Rule

    elementwise: ClassVar[bool] = True
    operations: ClassVar[float] = 2.0

    @classmethod
    def wrap(cls, rule: Rule) -> DirectionStep:
        return cls(name=rule.name, lr=rule.lr, weight_decay=rule.matrix_decay, rule=rule)

    def rule_for(self, role: str) -> Rule:
        return self.wrap(self.rule.rule_for(role))

    def select_for_shape(self, shape: tuple[int, ...]) -> Rule:
        chosen = self.rule.select_for_shape(shape)
        return chosen if chosen.adam_settings is None else self.wrap(chosen)

    def init(self, stack: Stack, x: Tensor, worker: Worker) -> NoState:
        return NoState()

    async def update(
        self, stack: Stack, x: Tensor, grad: Tensor, state: Any, lr: float, worker: Worker
    ) -> tuple[Tensor, NoState]:
        return self.decayed(stack, x, lr) - lr * grad, state


def get_adam_settings(a: Assignment) -> AdamSettings | None:
    """Return the settings of the AdamW that a :class:`DirectionStep` replaces for a stack, or else None."""
    return a.rule.rule.adam_settings if isinstance(a.rule, DirectionStep) else None


class FilterState(NamedTuple):
    """The fields of :class:`.outer_optimizer.OuterLoopState`, and the schedule's moments.

    Attributes:
        moments: For each stack of ``trained.params``, its moments by name, shaped like the stack.
    """

    trained: WorkerState
    anchor: list[Tensor]
    outer: list[Any]
    memories: CompressionStates
    moments: list[Values]


class FilterSchedule(OuterLoopSchedule):
    """Base class for schedules whose program is a :class:`FilterProgram`."""

    def averages(self, axis: str, job: Job) -> Job:
        averaged = super().averages(axis, job)
        return averaged if axis == "replicas" else replace(averaged, rule=DirectionStep.wrap(averaged.rule))

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        states = super().reshard(old, new, saved, initial, note)
        before, after = (self.averages("shards", job).layout() for job in (old, new))
        for shards, replica, fresh in zip(states, select(saved, "moments"), select(initial, "moments"), strict=True):
            moved = {}
            for key in dict.fromkeys(key for kept in replica[0] for key in kept):
                # Stacks depend on the mesh, so the moments move by parameter.
                values = [
                    {
                        n: x
                        for a, kept in zip(before.assignments, shard, strict=True)
                        if key in kept
                        for n, x in a.parted(kept[key]).items()
                    }
                    for shard in replica
                ]
                (moved[key],) = reshard_values(before, after, [values], note)
            for shard, state in enumerate(shards):
                stacks = zip(after.assignments, fresh[shard], strict=True)
                state["moments"] = [{key: a.joined(moved[key][shard]) for key in kept} for a, kept in stacks]
        return states


class FilterProgram(OuterLoopProgram):
    """Local training in which :meth:`filter` transforms each gradient before the optimizer receives it."""

    #: FLOPs of :meth:`filter` per element of each moment.
    operations: ClassVar[float] = 6.0

    @abstractmethod
    def list_moments(self, a: Assignment) -> list[str]:
        """Return the names of the moments that the schedule keeps for a stack. They start at zero."""

    @abstractmethod
    async def filter(
        self, worker: Worker, a: Assignment, grad: Tensor, moments: Values, step: int
    ) -> tuple[Tensor, Values]:
        """Return the direction for this worker's shard of a stack of parameters, and the new moments."""

    async def start(self, worker: Worker) -> Any:
        state = await super().start(worker)
        stacks = zip(self.replica.layout.assignments, state.trained.params, strict=True)
        # These moments decay too slowly for 16 bits.
        moments = [{key: upcast_to_float32(x.new_zeros(x.shape)) for key in self.list_moments(a)} for a, x in stacks]
        return FilterState(*state, moments)

    async def train(self, worker: Worker, state: Any, step: int) -> tuple[Any, Report]:
        layout, moments = self.replica.layout, list[Values]()

        async def filter_all(grads: Values) -> Values:
            stacks = list(zip(layout.assignments, layout.stack(grads), state.moments, strict=True))
            results = await together(*(self.filter(worker, a, grad, kept, step) for a, grad, kept in stacks))
            moments.extend(kept for _, kept in results)
            # The optimizer's update accounts for the gradients, as it would in one fused kernel.
            flops = self.operations * sum(
                (1 - a.stack.padding) * a.stack.local_numel * len(kept) for a, _, kept in stacks
            )
            await worker.labelled("optimizer", "moments").compute(
                flops, "update", memory_bytes=2 * self._count_bytes(worker, moments), work="elementwise"
            )
            return layout.unstack(x.to(grad.dtype) for (x, _), (_, grad, _) in zip(results, stacks, strict=True))

        trained, report = await self.replica.train(worker.within("shards"), state.trained, step, filter_all)
        return state._replace(trained=trained, moments=state.moments if is_skipped(trained) else moments), report

    def held(self, worker: Worker, state: Any) -> dict[str, float]:
        sizes = super().held(worker, state._replace(moments=[]))
        return {**sizes, "optimizer_state": sizes["optimizer_state"] + self._count_bytes(worker, state.moments)}

    def _count_bytes(self, worker: Worker, moments: list[Values]) -> float:
        stacks = zip(self.replica.layout.assignments, moments, strict=True)
        return sum((1 - a.stack.padding) * worker.ops.own_bytes(x) for a, kept in stacks for x in kept.values())
