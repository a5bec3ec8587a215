"""The ways to run a step's passes on a given mesh: micro-batch, activation checkpointing and sharding."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import product
from typing import Any, NamedTuple

from simdist._src.base.compute_types import Checkpointing, MatmulDtype
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp, StepOps
from simdist._src.clock.timing.step_time import StepSimulator
from simdist._src.extras.planner.memory import CHECKPOINTING_MODES
from simdist._src.runs.replay.repeated_waves import count_waves
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_compute
from simdist._src.training.parallelism.dtype_split import PassPart, split_by_dtype
from simdist._src.training.parallelism.pass_order import describe_recomputation
from simdist._src.training.schedules import Job
from simdist._src.worker.program.transfer_labels import BLOCKED_PASSES

#: ``mesh.sharding`` and ``accumulate_sync``, ordered by traffic, except that the third may send less than the second.
_SHARDINGS = (("optimizer", "last"), ("gradients", "last"), ("full", "last"), ("full", "shards"))


class PassLayout(NamedTuple):
    """A micro-batch size, with ``activation_checkpointing``, ``mesh.sharding`` and ``accumulate_sync``."""

    batch: int
    checkpointing: Checkpointing
    sharding: str
    sync: str

    @property
    def reduces_each(self) -> bool:
        """Whether gradients are reduce-scattered after every micro-batch."""
        return self.sync != "last" or self.sharding == "gradients"

    def computes_no_more(self, other: PassLayout, is_pipeline: bool) -> bool:
        """Return whether the passes take no longer than those of ``other``. Smaller micro-batches shorten a bubble."""
        recomputes_more = CHECKPOINTING_MODES.index(self.checkpointing) > CHECKPOINTING_MODES.index(other.checkpointing)
        return not recomputes_more and (self.batch == other.batch if is_pipeline else self.batch >= other.batch)

    def sends_no_more(self, other: PassLayout) -> bool:
        """Return whether each transfer of this layout's micro-batch also occurs in ``other``."""
        return (self.sharding != "full" or other.sharding == "full") and self.reduces_each <= other.reduces_each

    def describe(self, scenario: Scenario) -> dict[str, Any]:
        """Return the overrides that give ``scenario`` this layout, at the same global batch."""
        own = get_pass_layout(scenario)
        settings: dict[str, Any] = {}
        if self.sharding != own.sharding:
            settings["mesh.sharding"] = self.sharding
        if self.batch != own.batch:
            settings["workload.batch"] = self.batch
            settings["accumulate"] = scenario.accumulate * own.batch // self.batch
        if self.sync != own.sync:
            settings["accumulate_sync"] = self.sync
        if self.checkpointing != own.checkpointing:
            settings["activation_checkpointing"] = self.checkpointing
        return settings


def get_pass_layout(scenario: Scenario) -> PassLayout:
    """Return a scenario's own layout."""
    given = getattr(scenario.workload, "batch", 1)
    batch = given if isinstance(given, int) else 1
    return PassLayout(batch, scenario.activation_checkpointing, scenario.mesh.sharding, scenario.accumulate_sync)


def list_smaller_layouts(scenario: Scenario) -> Iterator[PassLayout]:
    """Yield a scenario's layout, and those with the same ``mesh.sharding`` that need less memory."""
    own = get_pass_layout(scenario)
    modes = CHECKPOINTING_MODES[CHECKPOINTING_MODES.index(own.checkpointing) :]
    for batch in _list_micro_batches(own.batch):
        accumulates = scenario.accumulate > 1 or batch < own.batch
        # FSDP otherwise keeps unsharded gradients until the last micro-batch.
        can_shard = accumulates and scenario.mesh.shards > 1 and own.sharding == "full" and not own.reduces_each
        for sync, mode in product([own.sync, "shards"] if can_shard else [own.sync], modes):
            yield PassLayout(batch, mode, own.sharding, sync)


def list_all_layouts(scenario: Scenario, fixed: Collection[str]) -> Iterator[PassLayout]:
    """Yield the layouts that keep the values of the keys ``fixed``, with the least work first."""
    own = get_pass_layout(scenario)
    total = own.batch * scenario.accumulate
    modes = [own.checkpointing] if "activation_checkpointing" in fixed else CHECKPOINTING_MODES
    batches = sorted({own.batch, *_list_micro_batches(total)}, reverse=scenario.mesh.stages == 1)
    is_sharded = scenario.mesh.shards > 1
    layouts: dict[PassLayout, None] = {}
    for mode, batch, (sharding, sync) in product(modes, batches, _SHARDINGS):
        layout = PassLayout(batch, mode, sharding, sync)
        if layout.reduces_each and (batch == total or not is_sharded):
            continue
        if "mesh.sharding" in fixed or not is_sharded:
            layout = layout._replace(sharding=own.sharding)
        if "accumulate_sync" in fixed:
            layout = layout._replace(sync=own.sync)
        layouts[layout] = None
    yield from layouts


def _list_micro_batches(total: int) -> Iterator[int]:
    """Yield divisors of ``total`` from the largest down, at least halving each time."""
    size = total
    while size:
        yield size
        size = next((smaller for smaller in range(size // 2, 0, -1) if total % smaller == 0), 0)


def bound_step_seconds(scenario: Scenario, job: Job, checkpointing: Checkpointing) -> float:
    """Return a lower bound of the step time: that of the passes alone on the fastest worker, without a dry run."""
    passes = job.layout().passes
    dtype: MatmulDtype = "float8" if job.precision.float8 else job.computes_in
    work = Counter[PassPart]()
    for segment in passes.forward:
        work.update(split_by_dtype(PassPart(dtype, segment.forward_flops, segment.forward_operators), segment.dtypes))
    for segment in passes.backward:
        whole = PassPart(dtype, segment.backward_flops, segment.backward_operators)
        work.update(split_by_dtype(whole, segment.dtypes, backward=True))
        work.update(split_by_dtype(PassPart(dtype, *describe_recomputation(segment, checkpointing)), segment.dtypes))
    compute = build_compute(scenario)
    seconds = math.fsum(
        count * compute.roofline(ComputeOp(part.flops, purpose="forward", format=part.dtype, operators=part.operators))
        for part, count in work.items()
    )
    return seconds * min(compute.slowness) * scenario.accumulate / scenario.mesh.stages


def bound_blocked_seconds(scenario: Scenario, ops: Sequence[StepOps], simulator: StepSimulator) -> float:
    """Return a lower bound of the time that tensor and expert parallelism add to the passes, in any layout of a mesh.

    Their bytes follow from the global batch, and take the least time if it is sent as one micro-batch.
    """
    planner = simulator.planner
    if not planner.has_constant_links or any(group.batch_share < 1 for group in scenario.compute.groups):
        return 0.0
    transfers = Counter[tuple[str, str, int]]()
    for wave, count in count_waves(ops[:1]):
        for op in wave[:1]:  # a wave's other transfers may overlap with its first
            if isinstance(op, CollectiveOp) and op.purpose in BLOCKED_PASSES:
                transfers[op.axis, op.op, op.payload_bytes * scenario.accumulate] += count
    seconds = 0.0
    for (axis, name, size), count in transfers.items():
        algorithm = planner.select_plans(axis, name, size)[0]
        seconds += count * planner.uncontended_seconds(planner.groups.by_axis[axis][0], name, size, 0, algorithm)
    return seconds / scenario.accumulate
