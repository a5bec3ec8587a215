"""Plans of the recipe study's arms on two sites of eight H100s, and on one of these sites alone."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from typing import Any

import simdist
from analysis.findings.recipes import design
from simdist.runs.estimate.core import RunEstimate
from simdist.runs.estimate.retiming import retime_step, scale_slow_links
from simdist.runs.replay.bandwidth_curve import BandwidthCurve
from simdist.workloads.presets import presets

MODELS = ("llama3.2-1b", "llama3-8b")
#: One-way latencies of distant sites, and of sites in one city.
LATENCIES = ("30ms", "1ms")
#: In bit/s.
RATES = (1e8, 3e8, 1e9, 3e9, 1e10, 3e10, 1e11)
_PLANNED_RATE = 1e9


def plan_arms(labels: Sequence[str], quick: bool = False) -> Iterator[dict[str, Any]]:
    """Yield a row of ``plans.csv`` for each model, arm and link. The exact arms on one site have no link."""
    for name in MODELS:
        model = presets.get(name).model
        arms = design.build_arms(model.width, model.tied)
        common: dict[str, Any] = {"wire.grads": "bf16", "wire.factors": "bf16"}
        if quick:
            common["workload.depth"] = 1
        for label in design.EXACT:
            # Two micro-batches give one site the same global batch.
            plan = simdist.plan(name, {**arms[label].settings, **common, "accumulate": 2}, sites=1)
            yield _describe_plan(name, label, plan) | {"step_seconds": plan.step_seconds}
        for label, latency in product(labels, LATENCIES[:1] if quick else LATENCIES):
            link = f"{_PLANNED_RATE:.0f}bit/s,{latency}"
            plan = simdist.plan(name, {**arms[label].settings, **common}, sites=2, link=link)
            curve = BandwidthCurve(partial(_retime_step, plan), {_PLANNED_RATE: plan.step_seconds})
            for rate, seconds in curve.tabulate(RATES).items():
                link_columns = {"latency": latency, "bandwidth": rate, "step_seconds": seconds}
                yield _describe_plan(name, label, plan) | link_columns


def _describe_plan(model: str, label: str, plan: RunEstimate) -> dict[str, Any]:
    return {
        "model": model,
        "method": label,
        "slow_link_bytes": plan.bottleneck_bytes_per_step,
        "fits": plan.memory.fits(),
    }


def _retime_step(plan: RunEstimate, rate: float) -> float:
    return retime_step(plan, scale_slow_links(plan.scenario, rate / _PLANNED_RATE))
