"""Elastic training: a local-update schedule among replicas that leave, crash and join.

When the members change, the remaining replicas keep their error-feedback residuals. State of the whole group restarts:
PowerSGD's warm start, the second residual of two-shot codecs, and all of EF21's.
"""

from __future__ import annotations

from functools import cache
from typing import Any, ClassVar, NamedTuple, Protocol, cast, runtime_checkable

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.sgd import SGD
from simdist._src.training.parallelism.job import Job
from simdist._src.training.parallelism.outer_optimizer import Outer, OuterLoopState, find_joint_rule
from simdist._src.training.parallelism.weight_averaging import NormRecomputingProgram
from simdist._src.training.schedules.event_stamps import EventStamps
from simdist._src.training.schedules.local.base import LocalProgram, LocalSchedule, find_peers
from simdist._src.training.schedules.local.elastic_state import (
    check_group_sizes,
    get_counters,
    receive_state,
    regroup_compression,
    send_state,
)
from simdist._src.training.schedules.local.membership import Membership
from simdist._src.worker.program import MeshShape, Worker
from simdist._src.worker.program.program import Program, Report
from simdist._src.worker.program.step_pattern import StepPattern


class _UniformWithoutMembership:
    """A descriptor for ``Schedule.uniform`` that is true on the class, and on instances without membership."""

    def __get__(self, schedule: ElasticSchedule | None, owner: type) -> bool:
        return schedule is None or schedule.membership is None


class ElasticSchedule(LocalSchedule):
    """Base class for local-update schedules whose replicas may leave, crash and join.

    Attributes:
        membership: Replicas that leave, crash and join (docs/catalogue.md#membership). If null, all are always present.
    """

    membership: Membership | None = None

    # A property would not do: this flag is also read on the class, and subclasses replace it with a constant.
    uniform: ClassVar[bool] = cast("bool", _UniformWithoutMembership())

    def find_step_pattern(self, mesh: MeshShape, steps: int) -> StepPattern:
        return super().find_step_pattern(mesh, steps)._replace(startup=0 if self.membership is None else steps)

    def differs_if_last(self, job: Job, step: int) -> bool:
        if self.membership is None:
            return False
        program = self.build_program(job)
        return isinstance(program, ElasticProgram) and bool(program.attendance[step - 1].joining)

    def review(self, job: Job) -> list[str]:
        return [] if self.membership is None else list(self.membership.input_notes())

    def review_plan(self, job: Job) -> list[str]:
        if self.membership is None:
            return []
        return [f"schedule.membership: the estimate covers the events of steps 1 to {job.steps}; set steps for more"]

    def build_program(self, job: Job) -> Program:
        program = self.program(job)
        if self.membership is None:
            return program
        steps = range(1, max(job.steps, self.cycle) + 1)
        if not (
            isinstance(program, LocalProgram)
            and isinstance(program, RoundBased)
            and any(map(program.ends_round, steps))
        ):
            raise InputError(
                f"schedule.membership: got events for schedule {self.name!r}, which has no rounds in which any "
                "set of replicas can synchronize the whole model; expected null, or a schedule such as 'diloco'"
            )
        return ElasticProgram(program, self.membership)


@runtime_checkable
class RoundBased(Protocol):
    """A program whose state has the fields of :class:`OuterLoopState`, and whose rounds start from the anchor."""

    outer: Outer

    def ends_round(self, step: int) -> bool:
        """Return whether the replicas synchronize their parameters after ``step``."""


class ElasticState(NamedTuple):
    """The wrapped program's state, and a checksum that detects changed events when a run resumes."""

    inner: OuterLoopState
    checksum: int


class ElasticProgram(Program):
    """A wrapper that runs a local-update program on the subgroup of present replicas.

    Absent replicas compute, send and report nothing. A joining replica starts afresh, except for what it downloads from
    a present one: the anchor, the outer optimizer's state, the model's buffers and moving average, and the moments
    that the program averages.

    Raises:
        InputError: If the events are impossible, or the outer optimizer or aggregation needs a fixed group.
    """

    recomputes_norms: ClassVar[bool] = True

    def __init__(self, program: LocalProgram, membership: Membership) -> None:
        assert isinstance(program, RoundBased)
        self.program, self.outer, self.timeout = program, program.outer, membership.timeout
        job, mesh = program.job, program.job.mesh
        list_roles = cache(lambda steps: membership.list_attendance(mesh.replicas, steps, job.seed, program.ends_round))
        self.attendance, self.stamps = list_roles(job.steps), EventStamps(job.steps, list_roles)
        sizes = {len(now.present) for step, now in enumerate(self.attendance, 1) if program.ends_round(step)}
        check_group_sizes(self.outer, sizes, "schedule.membership")
        if rule := find_joint_rule(self.outer.layout, mesh):
            raise InputError(
                f"schedule.outer: got {rule.name!r} with schedule.membership, but it divides its work among a "
                "fixed set of replicas; expected an elementwise outer optimizer, such as sgd or adamw"
            )

    async def start(self, worker: Worker) -> ElasticState:
        return ElasticState(await self.program.start(worker), self.stamps.make(0))

    async def step(self, worker: Worker, state: ElasticState, step: int) -> tuple[ElasticState, Report]:
        self.stamps.read(state.checksum)
        state = state._replace(checksum=self.stamps.make(step))
        now, inner, tag = self.attendance[step - 1], state.inner, f"rejoin/{step}"
        replica, peers = find_peers(self.program.job, worker)
        # Joining replicas download from different sources where possible.
        sources = {joiner: now.present[i % len(now.present)] for i, joiner in enumerate(now.joining)}
        if replica not in now.present:
            if replica in sources:
                inner = await self.program.start(worker)
                shared = await receive_state(worker, peers[sources[replica]], self._share(inner), tag)
                inner = self._adopt(inner, shared)
            return state._replace(inner=inner), {}
        group = worker.among(now.present)

        async def prepare(trained: OuterLoopState) -> OuterLoopState:
            if now.times_out and self.timeout:
                await worker.sleep(self.timeout)
            return regroup_compression(self.outer, group, trained) if now.regroups else trained

        inner, report = await self.program.step(group, inner, step, prepare)
        for joiner, source in sources.items():
            if source == replica:
                await send_state(worker, peers[joiner], self._share(inner), tag)
        return state._replace(inner=inner), {**report, "present_replicas": len(now.present)}

    def _share(self, state: OuterLoopState) -> dict[str, Any]:
        """Return the part of the state that a joining replica downloads."""
        # SGD without momentum keeps a buffer that it never uses.
        stacks = zip(self.outer.layout.assignments, state.outer, strict=True)
        return {
            "anchor": state.anchor,
            "outer": [None if isinstance(a.rule, SGD) and not a.rule.momentum else x for a, x in stacks],
            "counters": {key: get_counters(memory) for key, memory in state.memories.items()},
            "buffers": state.trained.buffers,
            "averages": state.trained.averages,
            "further": {name: x for name, x in state._asdict().items() if name not in OuterLoopState._fields},
            "inner": state.trained.rules if self.program.averages_optimizer_state else None,
        }

    def _adopt(self, fresh: OuterLoopState, shared: dict[str, Any]) -> OuterLoopState:
        rules = shared["inner"] or fresh.trained.rules
        trained = fresh.trained._replace(buffers=shared["buffers"], averages=shared["averages"], rules=rules)
        outer = [initial if x is None else x for initial, x in zip(fresh.outer, shared["outer"], strict=True)]
        memories = {key: memory._replace(**shared["counters"][key]) for key, memory in fresh.memories.items()}
        state = fresh._replace(
            trained=trained, anchor=shared["anchor"], outer=outer, memories=memories, **shared["further"]
        )
        adopted: OuterLoopState = self.program.replace_shards(state, self.outer.layout.unstack(state.anchor))
        return adopted

    async def parameters(self, worker: Worker, state: ElasticState) -> dict[str, Tensor] | None:
        """Return the model of the replicas that are present in the last step, or None on the others."""
        present = self.attendance[self.stamps.read(state.checksum) - 1].present
        if worker.mesh.replicas.index not in present:
            return None
        program = NormRecomputingProgram(self.program, self.program.job)
        return await program.parameters(worker.among(present), state.inner)

    def select_final_group(self, worker: Worker) -> Worker:
        return worker.among(self.attendance[-1].present)

    def held(self, worker: Worker, state: ElasticState) -> dict[str, float]:
        return self.program.held(worker, state.inner)
