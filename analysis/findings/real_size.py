"""Plans of a study's arms on two sites of eight H100s, and on one of these sites alone.

``plans.csv`` has a row per model, arm and link, with the seconds and slow-link bytes per micro-batch. The rows of one
site alone have no link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from typing import Any

import simdist
from analysis.findings.step_times import OVERLAP, list_rates
from simdist.planner.core import RunEstimate
from simdist.planner.retiming import retime_step, scale_slow_links
from simdist.runs.replay.bandwidth_curve import BandwidthCurve
from simdist.workloads.presets import presets

#: Each model with the settings under which all arms fit into the memory.
MODELS: dict[str, dict[str, Any]] = {"llama3.2-1b": {}, "llama3-8b": {"activation_checkpointing": True}}
#: One-way latencies of distant sites, and of sites in one city.
LATENCIES = ("30ms", "1ms")
RATES = list_rates(1e8, 1e11)
#: What ``simdist plan`` recommends for a long link, whose connections the defaults of Linux and NCCL would limit.
_CONNECTIONS = {"network.window": "1GiB", "network.collectives": "nccl(buffer=64MiB)"}
#: The constants of GPU time with which the committed tables were planned.
_COMPUTE = {"compute.fit": 1}
_PLANNED_RATE = 1e9


def plan_arms(
    build_settings: Callable[[int, bool], Mapping[str, Mapping[str, Any]]],
    labels: Sequence[str],
    exact: Sequence[str],
    quick: bool = False,
) -> Iterator[dict[str, Any]]:
    """Yield the rows of ``plans.csv``.

    Args:
        build_settings: Returns each arm's overrides, given the model's width and whether its tables are tied.
        labels: The arms to plan on two sites.
        exact: The arms to plan on one site.
    """
    for name, layout in MODELS.items():
        model = presets.get(name).model
        arms = build_settings(model.width, model.tied)
        common: dict[str, Any] = {"wire.grads": "bf16", "wire.factors": "bf16", **_COMPUTE, **layout}
        if quick:
            common["workload.depth"] = 1
        for label in exact:
            accumulate = arms[label].get("accumulate", 1)
            # Twice the micro-batches give one site the same global batch.
            plan = simdist.plan(name, {**arms[label], **common, "accumulate": 2 * accumulate}, sites=1)
            yield _describe_plan(name, label, plan, accumulate) | {"step_seconds": plan.step_seconds / accumulate}
        for label, latency in product(labels, LATENCIES[:1] if quick else LATENCIES):
            link = f"{_PLANNED_RATE:.0f}bit/s,{latency}"
            plan = simdist.plan(name, {**arms[label], **common, **_CONNECTIONS, "overlap": OVERLAP}, sites=2, link=link)
            accumulate = plan.scenario.accumulate
            curve = BandwidthCurve(partial(_retime_step, plan), {_PLANNED_RATE: plan.step_seconds})
            for rate, seconds in curve.tabulate(RATES).items():
                link_columns = {"latency": latency, "bandwidth": rate, "step_seconds": seconds / accumulate}
                yield _describe_plan(name, label, plan, accumulate) | link_columns


def _describe_plan(model: str, label: str, plan: RunEstimate, accumulate: int) -> dict[str, Any]:
    return {
        "model": model,
        "method": label,
        "slow_link_bytes": (plan.bottleneck_bytes_per_step or 0) / accumulate,
        "fits": plan.memory.fits(),
    }


def _retime_step(plan: RunEstimate, rate: float) -> float:
    return retime_step(plan, scale_slow_links(plan.scenario, rate / _PLANNED_RATE))
