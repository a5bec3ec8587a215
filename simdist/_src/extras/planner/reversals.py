"""The change of matmul precision, made for all methods alike, under which another method wins."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.reports.compare.verdict import decide
from simdist._src.runs.replay.repeated_waves import iter_compute_seconds
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.timing_builders import build_compute

_TF32 = {"compute.tf32": True}


class Reversal(NamedTuple):
    """A change under which ``method`` has ``speedup`` times the throughput of the ranking's winner.

    Attributes:
        change: ``tf32``.
        settings: the overrides of ``method`` that make the change.
        global_batch: the tokens or examples per step of ``method``.
    """

    change: str
    method: str
    speedup: float
    settings: dict[str, Any]
    global_batch: int


def find_tf32_reversal(
    plans: Mapping[str, RunEstimate], tokens: Mapping[str, float] = {}, winners: Collection[str] = ()
) -> Reversal | None:
    """Return the method that beats all ``winners`` if float32 matmuls run in TF32.

    A low-rank update is mostly such matmuls, and no measurement has validated its time.

    Args:
        tokens: the relative number of tokens that each method needs; by default 1.
        winners: the labels of the plans that tie for first place; by default the fastest.
    """
    if not plans or not all(estimate.scenario.compute.can_enable_tf32 for estimate in plans.values()):
        return None
    days = {label: tokens.get(label, 1.0) * estimate.count_days(1) for label, estimate in plans.items()}
    winners = winners or [min(days, key=days.__getitem__)]
    least = min(days[label] for label in winners)
    after = {}
    for label, estimate in plans.items():
        changed = override(estimate.scenario, _TF32)
        busy = math.fsum(seconds for _, seconds in iter_compute_seconds(estimate.ops, build_compute(changed)))
        share = busy / (estimate.steps * math.fsum(estimate.busy.values()) or 1.0)
        # A step shrinks by no larger factor than its computation, which spares most replays.
        if label in winners or days[label] * share < least:
            seconds = estimate.step_seconds if math.isclose(share, 1) else retime_step(estimate, changed)
            after[label] = math.log(days[label] * seconds / estimate.step_seconds)
    verdict = decide(after).at()
    if verdict is None or set(verdict.leaders) & set(winners):
        return None
    first = verdict.leaders[0]
    speedup = math.exp(min(after[label] for label in winners) - after[first])
    return Reversal("tf32", first, speedup, dict(_TF32), plans[first].global_batch)
