"""The memory-over-time figure of ``simdist plan``, in a separate module because matplotlib is slow to import."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simdist.results.figures.memory import MemoryInterval, plot_memory_over_step
from simdist.runs.estimate.core import RunEstimate
from simdist.runs.estimate.memory import PEAK_COMPONENT_LABELS
from simdist.timing.compute.roofline import OPTIMIZER, PASSES

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def memory_figure(planned: RunEstimate) -> Figure:
    """Plot one worker's memory use over the first step."""
    memory, seconds = planned.memory, planned.times[0].simulated_seconds
    held = {"held parameters": 0.0, "optimizer state": 0.0}
    for kind, size in memory.held.items():
        held["held parameters" if kind in ("parameters", "buffers") else "optimizer state"] += size
    timeline: list[MemoryInterval] = []
    passes, end = iter(planned.passes), 0.0
    for moment in memory.moments[memory.chosen]:
        begin = end
        if moment.what in PASSES:
            begin, end = next(passes)
        elif moment.what == OPTIMIZER:
            end = seconds
        timeline.append(
            MemoryInterval(
                begin, end, {**held, **{PEAK_COMPONENT_LABELS[kind]: size for kind, size in moment.parts.items()}}
            )
        )
    return plot_memory_over_step(timeline, memory.reserved(), memory.device, planned.scenario.compute.device)
