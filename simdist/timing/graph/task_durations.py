"""From what a worker asks for to its tasks, with the seconds of those that are local: the same for every clock."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from simdist.communication.descriptors import SleepOp, StepOps
from simdist.network.array_types import Floats
from simdist.timing.compute.contention import Contention, with_kernels
from simdist.timing.compute.model import ComputeModel
from simdist.timing.graph.tasks import StepGraph
from simdist.timing.overlap import Overlap


@dataclass(frozen=True, eq=False)
class Costed:
    """A graph, and what its local work takes.

    Attributes:
        seconds: of each compute task at speed one, and of each sleep at any speed; shape [tasks].
        computes: which tasks take longer on a slow worker; shape [tasks].
        kernels: seconds of a worker's computing that collectives take, by the number of their task.
    """

    graph: StepGraph
    seconds: Floats
    computes: npt.NDArray[np.bool_]
    kernels: Mapping[int, float]

    def on_workers(self, slowness: Sequence[float]) -> Floats:
        """Return the seconds of every local task on some workers, shape [tasks, workers]; all sleep alike."""
        return self.seconds[:, None] * np.where(self.computes[:, None], np.array(slowness), 1.0)


def costed(step: StepOps, overlap: Overlap, compute: ComputeModel, contention: Contention) -> Costed:
    """Return the tasks of some waves.

    Raises:
        InputError: when the profile names a unit that the step has not.
    """
    graph, kernels = overlap.graph(step), dict[int, float]()
    if compute.contention:
        graph, kernels = with_kernels(graph, contention.kernel_seconds)
    computing = compute.step_seconds(step)
    seconds = np.zeros(len(graph.tasks))
    for number, task in enumerate(graph.tasks):
        if number in kernels:
            seconds[number] = kernels[number]
        elif task.computes:
            known = [computing[place] for place in task.places]
            seconds[number] = task.share * math.fsum(known) if known else compute.coding_seconds(task.ops)
        elif isinstance(first := task.ops[0], SleepOp):
            seconds[number] = first.seconds
    # a collective holds a slow worker no longer than others
    computes = np.array([task.computes and n not in kernels for n, task in enumerate(graph.tasks)], dtype=bool)
    return Costed(graph, seconds, computes, kernels)
