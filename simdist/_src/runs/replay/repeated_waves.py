"""Sums over recorded steps that look at each repeated wave once."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from simdist._src.clock.communication.descriptors import StepOps, WaveOps
from simdist._src.clock.timing.compute.roofline import ComputeModel
from simdist._src.clock.timing.compute.useful_work import useful_seconds


def count_waves(program: Sequence[StepOps]) -> list[tuple[WaveOps, int]]:
    """Return the waves of the steps in order of first use, each with the number of times that the object occurs."""
    waves: dict[int, WaveOps] = {}
    counts = Counter[int]()
    repeats = Counter(map(id, program))
    for key, step in {id(step): step for step in program}.items():
        waves.update(zip(map(id, step), step, strict=True))
        for wave, count in Counter(map(id, step)).items():
            counts[wave] += count * repeats[key]
    return [(wave, counts[key]) for key, wave in waves.items()]


def iter_compute_seconds(program: Sequence[StepOps], model: ComputeModel) -> Iterator[tuple[str, float]]:
    """Yield the purpose and the total nominal seconds of the steps' compute operations."""
    if model.profile is not None:  # measured times are divided among the operations of a step
        for step in program:
            for (wave, item), seconds in model.step_seconds(step).items():
                yield getattr(step[wave][item], "purpose", ""), seconds
        return
    counted = count_waves(program)
    waves = tuple(wave for wave, _ in counted)
    for (wave, item), seconds in model.step_seconds(waves).items():
        yield getattr(waves[wave][item], "purpose", ""), seconds * counted[wave][1]


def sum_useful_seconds(program: Sequence[StepOps], model: ComputeModel, workers: Sequence[int] = ()) -> float:
    """Return :func:`simdist._src.clock.timing.compute.useful_work.useful_seconds` of the steps."""
    if model.stragglers is not None or any(device.profile is not None for device in (model, *model.by_worker)):
        return useful_seconds(program, model, workers=workers)
    by_count: dict[int, list[WaveOps]] = defaultdict(list)
    for wave, count in count_waves(program):
        by_count[count].append(wave)
    return math.fsum(n * useful_seconds([tuple(waves)], model, workers=workers) for n, waves in by_count.items())
