"""The global batch of a sweep's points, which grows with their workers unless the sweep holds it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from simdist._src.base.errors import InputError
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.storage.grouping import group_by

BATCH_KEY = "workload.batch"


def hold_global_batch(sweep: Sweep, scenarios: Mapping[str, Scenario]) -> dict[str, Scenario]:
    """Return a sweep's named scenarios with the batch per worker that gives ``sweep.global_batch``, if that is set.

    Raises:
        InputError: if the sweep also sets that batch, or the workers of a scenario cannot divide the global one.
    """
    total = sweep.global_batch
    if total is None:
        return dict(scenarios)
    if _sets_batch(sweep):
        raise InputError(f"--global-batch: got {total} for a sweep that sets {BATCH_KEY}; expected only one of them")
    held = {}
    for name, scenario in scenarios.items():
        if _get_batch(scenario) is None:
            raise InputError(f"--global-batch: got {total}, but {name} has no {BATCH_KEY}; expected one to set")
        batch = total / count_micro_batches(scenario)
        if not math.isclose(batch, round(batch)):
            raise InputError(
                f"--global-batch: got {total}, which the {scenario.workers:,} workers of {name} cannot divide; "
                f"expected a multiple of {_find_smallest_batch([*scenarios.values()])}"
            )
        held[name] = override(scenario, {BATCH_KEY: round(batch)})
    return held


def describe_growing_batch(sweep: Sweep, scenarios: Sequence[Scenario]) -> str:
    """Return a note if the points with the most workers have larger global batches than those with the fewest."""
    if not all(map(_get_batch, scenarios)):
        return ""
    batches = {
        workers: min(round((_get_batch(scenario) or 0) * count_micro_batches(scenario)) for scenario in some)
        for workers, some in group_by(scenarios, lambda scenario: scenario.workers).items()
    }
    smallest = batches[min(batches)]
    largest = batches[max(batches)]
    if largest <= smallest:
        return ""
    unit = _find_smallest_batch(scenarios)
    instead = f" in place of {BATCH_KEY}" if _sets_batch(sweep) else ""
    return (
        f"note: the global batch grows with the workers, from {smallest:,} to {largest:,} examples. "
        f"`--global-batch {unit * math.ceil(smallest / unit)}`{instead} holds it, as do the --rungs of a study"
    )


def _sets_batch(sweep: Sweep) -> bool:
    return any(BATCH_KEY in keys for keys in (sweep.over, sweep.fixed, *sweep.methods.values()))


def _get_batch(scenario: Scenario) -> int | None:
    batch = getattr(scenario.workload, "batch", None)
    return batch if isinstance(batch, int) else None


def _find_smallest_batch(scenarios: Sequence[Scenario]) -> int:
    """Return the smallest global batch that the workers of every scenario can divide."""
    return math.lcm(*(math.ceil(count_micro_batches(scenario)) for scenario in scenarios))
