"""Token multipliers across rungs: the rung that a report at real size uses, and the smallest one like it."""

from __future__ import annotations

import math
from dataclasses import replace

from simdist._src.base.errors import InputError
from simdist._src.reports.compare.comparison import Comparison
from simdist._src.reports.compare.multiplier import TokenMultiplier
from simdist._src.reports.compare.rungs import SIZE, Rung
from simdist._src.reports.compare.token_multipliers import get_baseline, measure_token_multipliers

RungMultipliers = dict[Rung, dict[str, TokenMultiplier]]


def measure_rung_multipliers(comparison: Comparison) -> RungMultipliers:
    """Return the multipliers of each rung by method; none where they cannot be measured against the same baseline."""
    baseline = get_baseline(comparison).label
    multipliers: RungMultipliers = {}
    for rung, at_rung in comparison.rungs.items():
        try:
            multipliers[rung] = measure_token_multipliers(at_rung) if get_baseline(at_rung).label == baseline else {}
        except InputError:  # the rung's conclusion says why it has no target
            multipliers[rung] = {}
    return multipliers


def select_rung(study: Comparison, replicas: int) -> Comparison:
    """Return the rung with the most parameters, and of several the one whose replicas are closest to ``replicas``."""

    def rank(rung: Rung) -> tuple[int, float]:
        return rung.parameters, -abs(math.log(rung.position.get("mesh.replicas", replicas) / replicas))

    if not study.rungs:
        return study
    return replace(study.rungs[max(reversed([*study.rungs]), key=rank)], unfinished=study.unfinished)


def select_smallest(multipliers: RungMultipliers, chosen: Rung) -> dict[str, TokenMultiplier]:
    """Return the multipliers of the smallest rung that differs from ``chosen`` only in size; none without one."""
    alike = [rung for rung in multipliers if {**rung.position, SIZE: 0} == {**chosen.position, SIZE: 0}]
    smaller = [rung for rung in alike if rung.parameters < chosen.parameters and multipliers[rung]]
    return multipliers[min(smaller, key=lambda rung: rung.parameters)] if smaller else {}
