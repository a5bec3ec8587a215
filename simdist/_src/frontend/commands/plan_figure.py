"""The memory-over-time figure of ``simdist plan``, in a separate module because matplotlib is slow to import."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import accumulate, pairwise

from matplotlib.figure import Figure

from simdist._src.clock.timing.compute.roofline import OPTIMIZER, PASSES
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.memory import PEAK_COMPONENT_LABELS
from simdist._src.reports.figures.memory import MemoryInterval, plot_memory_over_step


def memory_figure(planned: RunEstimate) -> Figure:
    """Plot one worker's memory use over the first step.

    The estimate for a pipeline stage covers representative passes without times, so these are drawn in order.
    """
    memory = planned.memory
    held = {"held parameters": 0.0, "optimizer state": 0.0}
    for kind, size in memory.held.items():
        held["held parameters" if kind in ("parameters", "buffers") else "optimizer state"] += size
    moments = memory.moments[memory.chosen]
    phases, spans = _space_phases(planned) if planned.scenario.mesh.stages > 1 else ([], list(_list_times(planned)))
    timeline = [
        MemoryInterval(*span, {**held, **{PEAK_COMPONENT_LABELS[kind]: size for kind, size in moment.parts.items()}})
        for moment, span in zip(moments, spans, strict=True)
    ]
    device = planned.scenario.compute.find_device(memory.device)
    return plot_memory_over_step(timeline, memory.reserved(), memory.device, device, phases)


def _list_times(planned: RunEstimate) -> Iterator[tuple[float, float]]:
    """Yield the simulated start and end of each memory snapshot."""
    passes, end = iter(planned.passes), 0.0
    for moment in planned.memory.moments[planned.memory.chosen]:
        begin = end
        if moment.what in PASSES:
            begin, end = next(passes)
        elif moment.what == OPTIMIZER:
            end = planned.times[0].simulated_seconds
        yield begin, end


def _space_phases(planned: RunEstimate) -> tuple[list[str], list[tuple[float, float]]]:
    """Return the pass or update that each memory snapshot belongs to, and spans that give each of these one width."""
    moments = planned.memory.moments[planned.memory.chosen]
    timed = (*PASSES, OPTIMIZER)  # other snapshots are instants within the preceding phase
    sizes = Counter((moment.what, moment.micro) for moment in moments)
    widths = (1 / sizes[moment.what, moment.micro] if moment.what in timed else 0.0 for moment in moments)
    names: list[str] = []
    for moment in moments:
        names.append(moment.what if moment.what in timed or not names else names[-1])
    return names, list(pairwise(accumulate(widths, initial=0.0)))
