"""The compute cost of each micro-batch, for tasks whose batches differ in shape."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from simdist.program import Worker
from simdist.program.forward_segment import CostScales
from simdist.program.objective import MicroBatch

if TYPE_CHECKING:
    from simdist.workloads.workload import Task


class BatchCosts:
    """Selects the batches whose FLOPs a worker records.

    Workers in lockstep share one record, so they take that of the step's slowest replica, in which each micro-batch
    lasts as long as on its slowest shard. Other workers record their own batches.
    """

    def __init__(self, task: Task, accumulate: int, shards: int, lockstep: bool) -> None:
        self._task = task
        self._accumulate = accumulate
        self._shards = shards
        self._lockstep = lockstep
        self._slowest: dict[tuple[int, int, int | None], list[CostScales]] = {}

    def select(self, worker: Worker, step: int, micro: int, data_shard: int | None = None) -> CostScales:
        """Return the scales that ``worker`` records for its micro-batch ``micro`` of ``step``."""
        if self._task.scale_costs is None:
            return {}
        if not self._lockstep:
            # The worker may have been assigned the batches of another one.
            return self.measure_worker(int(worker.ops.each(torch.tensor)), step, micro, data_shard)
        if (key := (worker.count, step, data_shard)) not in self._slowest:
            self._slowest = {key: self._find_slowest(*key)}
        return self._slowest[key][micro]

    def measure_worker(self, index: int, step: int, micro: int, data_shard: int | None = None) -> CostScales:
        """Return the scales of one micro-batch of the worker ``index``."""
        task = self._task
        count = self._accumulate
        if task.scale_costs is None:
            return {}
        return task.scale_costs(task.worker_batch(index * count + micro, count, step, data_shard))

    def measure(self, micro: MicroBatch) -> CostScales:
        """Return the scales of a loaded micro-batch."""
        return {} if self._task.scale_costs is None or micro.data is None else self._task.scale_costs(micro.data)

    def _find_slowest(self, workers: int, step: int, data_shard: int | None) -> list[CostScales]:
        def find_slowest_shard(first: int, micro: int) -> CostScales:
            shards = (self.measure_worker(first + shard, step, micro, data_shard) for shard in range(self._shards))
            return max(shards, key=self._count_flops)

        micros = range(self._accumulate)
        replicas = ([find_slowest_shard(first, micro) for micro in micros] for first in range(0, workers, self._shards))
        return max(replicas, key=lambda passes: sum(map(self._count_flops, passes)))

    def _count_flops(self, scales: CostScales) -> float:
        factors = ((unit, *scales.get(unit.name, (1.0, 1.0))) for unit in self._task.units)
        return sum(unit.forward_flops * forward + unit.backward_flops * backward for unit, forward, backward in factors)
