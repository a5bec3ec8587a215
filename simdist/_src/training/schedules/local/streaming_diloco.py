"""Streaming DiLoCo (Douillard et al., arXiv 2501.18512): fragments synchronize in turn, while training continues."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import ClassVar, Literal, NamedTuple

from pydantic import model_validator

from simdist._src.base.settings import Fraction, NonNegativeInt, PositiveInt
from simdist._src.models.workload import Unit
from simdist._src.training.parallelism import Values
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState, build_outer_layout, find_joint_rule
from simdist._src.training.parallelism.replica import WorkerState
from simdist._src.training.parallelism.resharding.tensors import Grid, NoteFn, select
from simdist._src.training.parallelism.resharding.worker_states import (
    combine_fields,
    reshard_outer_states,
    reshard_values,
)
from simdist._src.training.schedules.local.base import LocalProgram
from simdist._src.training.schedules.local.diloco import DiLoCo
from simdist._src.training.schedules.local.outer_loop import drop_trained
from simdist._src.training.schedules.schedule import Conflicts, schedules
from simdist._src.worker.program import Handle, MeshShape, Worker
from simdist._src.worker.program.step_pattern import StepPattern


class StreamingState(NamedTuple):
    """A worker's inner training state, and for each fragment its outer state and its mean change in flight."""

    trained: WorkerState
    fragments: list[OuterLoopState]
    handles: list[Handle]


@schedules.register("streaming_diloco")
class StreamingDiLoCo(DiLoCo):
    """Streaming DiLoCo: fragments of the model synchronize in turn, overlapped with training (arXiv 2501.18512).

    As in torchft, fragment p of F is merged after step ``floor(every (p + 1) / F)`` of each round. Its parameter change
    is sent ``delay`` steps earlier, without blocking. The merge waits for the transfer, steps the fragment's outer
    optimizer and sets ``local <- alpha local + (1 - alpha) global``. To hide the transfers, raise ``delay`` until
    ``exposed_comm_seconds`` stops falling. What remains then is a link too slow for one model per round, or the
    messages of a matrix optimizer's own step, such as Orth-Dion's factors. Those are sent in the merge, and block.

    Bytes: One model all-reduced per round, in F parts. The paper also sends four bits per element:
    ``wire.outer: fp4_e3m0``.

    Deviations: The defaults of ``fragments`` and ``alpha`` are our choices.

    Checked against: Recorded outputs of torchft (``tests/training/schedules/test_outer_loop_methods.py``).

    Attributes:
        every: Steps between two synchronizations of the same fragment.
        outer: The outer optimizer, as for ``diloco``.
        fragments: Number of fragments. They consist of FSDP units, or of parameters if there are too few units.
        pattern: ``strided`` puts unit i in fragment i mod F; ``sequential`` groups consecutive units.
        delay: Steps between sending a fragment and merging the result (tau in the paper). 0 blocks at once.
        alpha: Weight of the local parameters in the merge. torchft's default is 0.
    """

    name: str = "streaming_diloco"
    fragments: PositiveInt = 4
    pattern: Literal["strided", "sequential"] = "strided"
    delay: NonNegativeInt = 1
    alpha: Fraction = 0.5

    drains: ClassVar[bool] = True
    conflicts: ClassVar[Conflicts] = {"schedule.membership": "never synchronizes the whole model at once"}

    @model_validator(mode="after")
    def _check_delay(self) -> StreamingDiLoCo:
        if self.delay > self.every:
            raise ValueError(
                f"got delay {self.delay} with every {self.every}; expected a delay of at most {self.every}, because a "
                "fragment must be merged before it is sent again"
            )
        return self

    def list_merged(self, step: int) -> tuple[int, ...]:
        """Return the fragments that are merged after ``step``."""
        every, count = self.every, self.fragments
        return tuple(p for p in range(count) if (step - every * (p + 1) // count) % every == 0)

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        # The merges of the first ``delay`` steps are left out, since nothing was sent for them.
        startup = self.delay if any(map(self.list_merged, range(1, self.delay + 1))) else 0
        return super().find_step_pattern(mesh, steps).combine(StepPattern(startup=startup))

    def kind(self, step: int) -> Hashable:
        return self.list_merged(step + self.delay), self.list_merged(step) if step > self.delay else ()

    def review(self, job: Job) -> list[str]:
        notes = super().review(job)
        if self.delay and (rule := find_joint_rule(build_outer_layout(self.averages("replicas", job)), job.mesh)):
            notes.append(
                f"schedule.delay: does not hide the messages that the outer optimizer {rule.name} sends in its own "
                "step, such as low-rank factors; each merge waits for them"
            )
        return notes

    def list_owners(self, parts: int) -> list[int]:
        """Return the fragment of each of ``parts`` consecutive units or parameters."""
        count = min(self.fragments, parts)
        return [i % count if self.pattern == "strided" else i * count // parts for i in range(parts)]

    def split(self, units: Sequence[Unit]) -> list[tuple[Unit, ...]]:
        """Return the trained parameters of each fragment, as FSDP units. A tiny model leaves the last ones out."""
        parts = [(unit, moving) for unit in units if (moving := tuple(p for p in unit.params if p.moves))]
        if len(parts) < self.fragments:
            parts = [(replace(unit, name=p.name), (p,)) for unit, params in parts for p in params]
        count = min(self.fragments, len(parts))
        owners = self.list_owners(len(parts))
        trimmed = [replace(unit, params=params, root=False, calls=1, gradients=()) for unit, params in parts]
        return [tuple(unit for unit, owner in zip(trimmed, owners, strict=True) if owner == p) for p in range(count)]

    def reshard(self, old: Job, new: Job, saved: Grid, initial: Grid, note: NoteFn) -> Grid:
        trained = self.reshard_replicas(old, new, saved, initial, note)
        before, after, layout = self.averages("replicas", old), self.averages("replicas", new), new.layout()
        fragments, handles = {}, {}
        for p, units in enumerate(self.split(new.task.units)):
            states, fresh = (select(select(grid, "fragments"), p) for grid in (saved, initial))
            fragments[p] = reshard_outer_states(before, after, states, fresh, select(fresh, "trained"), note, units)
            means, idle = (select(select(grid, "handles"), p) for grid in (saved, initial))
            if all(x.numel() for x in means[0][0]["value"].values()):
                values = reshard_values(old.layout(), layout, select(means, "value"), note)
                idle = combine_fields({"tag": select(idle, "tag"), "value": values}, new.mesh)
            handles[p] = idle
        lists = {
            key: [[list(entry.values()) for entry in row] for row in combine_fields(grids, new.mesh)]
            for key, grids in (("fragments", fragments), ("handles", handles))
        }
        return combine_fields({"trained": trained, **lists}, new.mesh)

    def program(self, job: Job) -> StreamingProgram:
        return StreamingProgram(job, self)


class StreamingProgram(LocalProgram):
    """The Streaming DiLoCo worker program."""

    def __init__(self, job: Job, settings: StreamingDiLoCo) -> None:
        super().__init__(job, settings)
        self.settings = settings
        outer_job = settings.averages("replicas", job)
        self.outers = [Outer(outer_job, self.replica, units) for units in settings.split(job.task.units)]

    async def start(self, worker: Worker) -> StreamingState:
        trained = await self.replica.start(worker.within("shards"))
        fragments = [drop_trained(outer.attach(worker, trained)) for outer in self.outers]
        anchors = [outer.layout.unstack(state.anchor) for outer, state in zip(self.outers, fragments, strict=True)]
        return StreamingState(trained, fragments, [_make_idle(p, anchor) for p, anchor in enumerate(anchors)])

    async def synchronize(self, worker: Worker, state: StreamingState, step: int) -> StreamingState:
        state, delay = state._replace(fragments=[*state.fragments], handles=[*state.handles]), self.settings.delay
        if delay and step > delay:
            for p in self.list_due(step):
                state = await self.merge(worker, state, p)
        for p in self.list_due(step + delay):
            fragment = state.fragments[p]._replace(trained=state.trained)
            handle = await worker.begin(self.outers[p].mean(worker, fragment, step), tag=p)
            # The compression state is local, so only the mean has to wait.
            fragment, mean = handle.value
            state.fragments[p], state.handles[p] = drop_trained(fragment), handle._replace(value=mean)
            if not delay:
                state = await self.merge(worker, state, p)
        return state

    def list_due(self, step: int) -> list[int]:
        """Return the nonempty fragments that are merged after ``step``."""
        return [p for p in self.settings.list_merged(step) if p < len(self.outers)]

    async def merge(self, worker: Worker, state: StreamingState, p: int) -> StreamingState:
        """Wait for the mean change of fragment ``p``, apply its outer step and mix the result into the replica."""
        outer, alpha, local = self.outers[p], self.settings.alpha, self.get_shards(state)
        mean = await state.handles[p].wait()
        state.fragments[p], state.handles[p] = await outer.update(worker, state.fragments[p], mean), _make_idle(p, mean)
        anchor = outer.layout.unstack(state.fragments[p].anchor)
        mixed = {name: alpha * local[name] + (1 - alpha) * x for name, x in anchor.items()} if alpha else anchor
        merged: StreamingState = self.replace_shards(state, mixed)
        return merged


def _make_idle(tag: int, like: Values) -> Handle:
    """Return a handle with empty tensors, which keeps the structure of the state while nothing is in flight."""
    return Handle(tag, {name: x.new_empty((*x.shape[:-1], 0)) for name, x in like.items()})
