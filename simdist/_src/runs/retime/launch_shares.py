"""The entries of a launch's summary that depend on the device, and that a retiming therefore computes again."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from simdist._src.base.compute_types import PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.device_specs import devices, judge_memory
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.timing_builders import build_compute


def assess_memory(memory: Mapping[str, Any], compute: ComputeSettings) -> dict[str, Any]:
    """Return ``peak_memory`` with the capacity of the smallest device, and whether the ranks fit in it."""
    device = compute.smallest.memory_bytes
    verdict = judge_memory(memory["in_use_bytes"], memory["reserved_bytes"], device)
    return {**memory, "device_bytes": device, "verdict": verdict}


def assess_caveats(summary: Mapping[str, Any], conditions: HasTimingConfig) -> list[dict[str, Any]]:
    """Return the summary's ``caveats`` with their shares of its step time and peak memory.

    Both are 0 for float32 where it is not a slow dtype, and the first is 0 if measured times replace the estimate.
    """
    settings = conditions.compute
    compute = build_compute(conditions)
    is_float32_slow = not settings.tf32 and settings.sheet.peak("float32") < settings.sheet.peak()
    memory = summary.get("peak_memory", {})
    # A launch that was extended over imported losses has only its total.
    step_seconds = summary.get("step_seconds", summary["simulated_seconds"] / summary["steps"])
    entries = []
    for entry in summary["caveats"]:
        shares = {"step_share": 0.0, "memory_share": 0.0}
        if entry["kind"] == "host":
            shares["step_share"] = estimate_host_seconds(entry) / step_seconds if step_seconds else 1.0
        elif entry["kind"] != "float32" or is_float32_slow:
            if step_seconds and settings.profile is None:
                seconds = math.fsum(compute.roofline(_restore_op(**work)) for work in entry["work"])
                shares["step_share"] = min(1.0, seconds / step_seconds)
            if size := memory.get("caveat_bytes", {}).get(entry["kind"]):
                shares["memory_share"] = size / memory["in_use_bytes"]
        entries.append({**entry, **shares})
    return entries


def estimate_host_seconds(entry: Mapping[str, Any]) -> float:
    """Return the seconds that the memory traffic of the script's work on the host takes on one CPU core."""
    rate = devices.get("cpu-core").memory_bytes_per_second
    assert rate is not None
    return math.fsum(work["memory_bytes"] for work in entry["work"]) / rate


def _restore_op(operators: Mapping[str, float] | None, **fields: Any) -> ComputeOp:
    return ComputeOp(**fields, operators=PassOperators(**operators) if operators else None)
