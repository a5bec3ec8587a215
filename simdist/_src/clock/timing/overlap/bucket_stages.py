"""Division of a step's gradient averaging and update into buckets of FSDP units, each with its own exchanges.

An operation with a :class:`simdist._src.base.compute_types.Scope` depends only on the earlier ones that share a
parameter with it. A bucket therefore alternates between local work and *exchanges*, which hold all messages between
replicas whose inputs exist. It has as many exchanges as the longest chain of messages that depend on each other.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from typing import TypeAlias

from simdist._src.base.compute_types import Scope
from simdist._src.clock.communication.descriptors import CollectiveOp, ComputeOp
from simdist._src.clock.timing.event.types import Op
from simdist._src.clock.timing.graph.step_items import StepItem
from simdist._src.worker.program.mesh_shape import AXES, parse_axis

#: Operations that were issued together.
Items: TypeAlias = "list[StepItem]"


@dataclass
class Stage:
    """A gradient bucket's work within a replica, by issue order, and the cross-replica collectives that follow it."""

    local: dict[int, Items] = field(default_factory=dict)
    exchange: Items = field(default_factory=list)


def get_scope(op: Op) -> Scope | None:
    """Return the parameters that an operation works on, or None if it may depend on all earlier operations."""
    return op.scope if isinstance(op, (CollectiveOp, ComputeOp)) else None


def crosses_replicas(op: Op) -> bool:
    """Return whether an operation is a collective whose ranks belong to different replicas."""
    return isinstance(op, CollectiveOp) and "replicas" in AXES[parse_axis(op.axis)[0]]


def build_stages(waves: Sequence[Items], find_bucket: Callable[[str], int]) -> dict[int, list[Stage]]:
    """Split operations by gradient bucket, and then into stages: local work followed by cross-replica collectives.

    ``waves`` lists sets of concurrent operations in issue order; each operation must name its parameters (``scope``).
    ``find_bucket`` maps an FSDP unit to its bucket number, greater for later buckets. Buckets without work are omitted.
    """
    #: By parameter, the bucket of its latest operation, and how many exchanges that one ends after.
    buckets: dict[int, int] = {}
    depths: Counter[int] = Counter()
    stages: dict[int, dict[int, Stage]] = defaultdict(lambda: defaultdict(Stage))
    for number, wave in enumerate(waves):
        # The operations of a wave do not depend on each other.
        new_depths: dict[int, int] = {}
        for item in wave:
            scope = get_scope(item.op)
            assert scope is not None
            depth = max(map(depths.__getitem__, scope.parameters))
            crosses = crosses_replicas(item.op)
            for parameter in scope.parameters:
                new_depths[parameter] = max(new_depths.get(parameter, 0), depth + crosses)
            for bucket, part in _divide(item, scope, _assign_buckets(scope, buckets, find_bucket)):
                stage = stages[bucket][depth]
                (stage.exchange if crosses else stage.local.setdefault(number, [])).append(part)
        dict.update(depths, new_depths)
    return {bucket: [by_depth[depth] for depth in sorted(by_depth)] for bucket, by_depth in stages.items()}


def _assign_buckets(scope: Scope, buckets: dict[int, int], find_bucket: Callable[[str], int]) -> Counter[int]:
    """Return how many of an operation's parameters (``scope``) each gradient bucket handles.

    ``buckets`` maps parameters to buckets, and is updated. A missing parameter gets ``find_bucket`` of its FSDP unit.
    """
    ready = sorted(
        (buckets[parameter] if parameter in buckets else find_bucket(unit), parameter)
        for parameter, unit in zip(scope.parameters, scope.units, strict=True)
    )
    counts: Counter[int] = Counter()
    for first in range(0, len(ready), scope.grain):
        batch = ready[first : first + scope.grain]
        latest = batch[-1][0]
        counts[latest] += len(batch)
        buckets.update((parameter, latest) for _, parameter in batch)
    return counts


def _divide(item: StepItem, scope: Scope, counts: Counter[int]) -> Iterator[tuple[int, StepItem]]:
    """Yield (gradient bucket, its part of ``item``); a bucket has ``counts[bucket]`` of the parameters ``scope``."""
    total = len(scope.parameters)
    done = 0
    for bucket, count in counts.items():
        if isinstance(item.op, CollectiveOp):
            yield bucket, item.slice_payload(done, done + count, total)
        else:
            assert isinstance(item.op, ComputeOp)
            # Each part lasts as long as its busiest owner, so the parts can add up to more than the whole.
            share = ceil(count / scope.owners) / ceil(total / scope.owners)
            kernels = item.op.kernels if scope.is_batched else round(share * item.op.kernels)
            yield bucket, item._replace(op=replace(item.op, kernels=kernels)).slice_compute(0.0, share)
        done += count
