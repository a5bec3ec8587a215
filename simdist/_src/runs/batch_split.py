"""Division of a step's batch among unequal GPUs, in whole examples and in proportion to their speed."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from simdist._src.clock.timing.compute.settings import WorkerGroup
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override

#: Derived layouts, such as the large-batch row, accumulate at most this many micro-batches, because each is planned.
MAX_ACCUMULATE = 32
#: The default number of micro-batches is the smallest whose split uses this fraction of the GPUs' combined speed.
MIN_BALANCE = 0.9


def list_worker_speeds(scenario: Scenario) -> list[float]:
    """Return each worker's FLOP/s in forward and backward passes."""
    compute = scenario.compute
    rates = {group: compute.resolve_group(group).typical_rate for group in compute.groups}
    nominal = [rates[group] for group in compute.list_worker_groups()] or [compute.typical_rate] * scenario.workers
    return [rate * compute.speeds.get(worker, 1.0) for worker, rate in enumerate(nominal)]


def count_micro_batches(scenario: Scenario) -> float:
    """Return the size of the global batch in full micro-batches."""
    mesh = scenario.mesh
    shares = [group.batch_share for group in scenario.compute.list_worker_groups()]
    replicas = shares[:: scenario.workers // mesh.replicas] or [1.0] * mesh.replicas
    return math.fsum(replicas[scenario.schedule.server_replicas :]) * mesh.shards * scenario.accumulate


def can_split_batch(scenario: Scenario) -> bool:
    """Return whether each of ``compute.groups`` holds whole replicas that train, so that it can have its own batch."""
    groups, size = scenario.compute.groups, scenario.workers // scenario.mesh.replicas
    return (
        len(groups) > 1 and not scenario.schedule.server_replicas and not any(group.workers % size for group in groups)
    )


def split_batch(scenario: Scenario, choose_accumulate: bool) -> Scenario:
    """Return the scenario with less of the batch on its slower GPUs, if its mesh and schedule allow that.

    Args:
        choose_accumulate: whether the fastest GPUs may take more micro-batches, to make the split finer.
    """
    if not can_split_batch(scenario):
        return scenario
    count = scenario.accumulate
    if choose_accumulate and count == 1 and "accumulate" in scenario.schedule.trains:
        count = max(range(1, MAX_ACCUMULATE + 1), key=lambda count: min(MIN_BALANCE, _divide(scenario, count)[0]))
    return override(scenario, {"accumulate": count, **describe_groups(_divide(scenario, count)[1])})


def keep_global_batch(scenario: Scenario, changes: Mapping[str, Any], round_up: bool = True) -> dict[str, Any]:
    """Extend overrides of the mesh with those that keep the global batch, or the next one that divides."""
    changes = {**reset_shares(scenario), **changes}
    changed, target = override(scenario, changes), round(count_micro_batches(scenario), 6)
    ratio = target * changed.accumulate / count_micro_batches(changed)
    if not can_split_batch(changed):
        return {**changes, "accumulate": max(1, math.ceil(ratio) if round_up else math.floor(ratio))}

    def count_total(count: int) -> float:
        workers = math.fsum(group.workers * group.batch_share for group in _divide(changed, count)[1])
        return round(count * workers / changed.mesh.stages / changed.mesh.tensor, 6)

    count = max(1, math.floor(ratio))
    while count_total(count) < target if round_up else count_total(count + 1) <= target:
        count += 1
    return {**changes, "accumulate": count, **describe_groups(_divide(changed, count)[1])}


def reset_shares(scenario: Scenario) -> dict[str, Any]:
    """Return the override, if one is needed, that gives all workers the same batch."""
    return describe_groups([group.model_copy(update={"batch_share": 1.0}) for group in scenario.compute.groups])


def describe_groups(groups: Sequence[WorkerGroup]) -> dict[str, Any]:
    """Return the override that sets ``compute.groups``, if there are any."""
    return (
        {"compute.groups": [group.model_dump(mode="json", exclude_defaults=True) for group in groups]} if groups else {}
    )


def _divide(scenario: Scenario, micro_batches: int) -> tuple[float, list[WorkerGroup]]:
    """Return the fraction of the combined speed that the best split uses, and the groups with its shares."""
    groups, rates = scenario.compute.groups, list_worker_speeds(scenario)
    sizes = [group.workers for group in groups]
    speeds = [min(rates[end - size : end]) for size, end in zip(sizes, accumulate(sizes), strict=True)]
    most = micro_batches * (batch if isinstance(batch := getattr(scenario.workload, "batch", 1), int) else 1)

    def fill(seconds: float) -> list[int]:
        return [max(1, min(most, math.floor(round(seconds * speed, 6)))) for speed in speeds]

    def measure_balance(examples: list[int]) -> float:
        seconds = max(count / speed for count, speed in zip(examples, speeds, strict=True))
        return sum(count * size for count, size in zip(examples, sizes, strict=True)) / seconds / math.fsum(rates)

    # Rounding one group's share up lengthens the step, so the other groups can take more examples too.
    durations = sorted({math.ceil(round(most * speed / max(speeds), 6)) / speed for speed in speeds})
    best = max(map(fill, durations), key=measure_balance)
    divided = [
        group.model_copy(update={"batch_share": count / most}) for group, count in zip(groups, best, strict=True)
    ]
    return measure_balance(best), divided
