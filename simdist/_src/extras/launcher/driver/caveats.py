"""The parts of a launched step that may differ on a GPU, or whose time is less certain or left out."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.base.compute_types import add_operators
from simdist._src.base.errors import join_first
from simdist._src.base.settings.units import format_size, format_time
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.clock.timing.compute.uncertainty import UNFITTED_MODEL, ComputeRange, find_compute_range
from simdist._src.extras.launcher.protocol import Caveat
from simdist._src.runs.retime.launch_shares import assess_caveats, estimate_host_seconds
from simdist._src.runs.scenario.timing_config import HasTimingConfig
from simdist._src.runs.storage.steady_steps import SteadySteps
from simdist._src.runs.timing_builders import build_compute

#: The headline names a kind of work above this share of the step or of the peak memory.
_MAX_SILENT_SHARE = 0.1
_MAX_LINES = 3
#: Beyond this many bytes per step, the collectives of other threads carry more than metrics.
_MAX_BACKGROUND_BYTES = 4096
#: Initializing the weights and the optimizer explains a first step that computes up to so many times as long.
_MAX_SETUP_RATIO = 5
_SUBJECTS = {
    "float32": "float32 matmuls take",
    "unfused_attention": "Unfused attention takes",
    "skipped_kernels": "Skipped GPU kernels take",
    "unfitted": "Convolutions and recurrent layers, whose speed is a guess, take",
}
_ADVICE = {
    "float32": "float32 matmuls are timed without TF32, which the script has not allowed. If it runs them in another "
    "dtype on your GPUs, it took a fallback here",
    "unfused_attention": "the script's attention is unfused and stores all scores. If it has a fused kernel on your "
    "GPUs, it took a fallback here",
}


def summarize_caveats(
    ranks: Sequence[Sequence[tuple[Caveat, ...]]], summary: Mapping[str, Any], conditions: HasTimingConfig
) -> dict[str, Any]:
    """Return ``caveats`` of ``summary.json``, and its ``notes`` with advice on the large ones.

    Each kind of caveat gets its mean work per steady step, on the rank where that work is largest.

    Args:
        ranks: For each rank, the caveats of each step.
    """
    if summary["status"] != "done" or "steady_steps" not in summary:
        return {}
    steady = SteadySteps(**summary["steady_steps"])
    compute = build_compute(conditions)
    largest: dict[str, float] = defaultdict(float)
    entries = {}
    for steps in dict.fromkeys(map(tuple, ranks)):
        for kind, counts in _count_per_step(steps, steady).items():
            seconds: dict[str, float] = defaultdict(float)
            for caveat, count in counts.items():
                seconds[caveat.line] += count * compute.roofline(caveat.op)
            if (total := math.fsum(seconds.values())) >= largest[kind]:
                largest[kind] = total
                lines = sorted(filter(None, seconds), key=seconds.__getitem__, reverse=True)
                entries[kind] = {"kind": kind, "lines": lines, "work": _sum_work(counts)}
    caveats = assess_caveats({**summary, "caveats": entries.values()}, conditions)
    advice = [_ADVICE[entry["kind"]] for entry in caveats if entry["kind"] in _ADVICE and _list_large_shares(entry)]
    return {"caveats": caveats, "notes": [*summary["notes"], *advice]}


def omits_most_bytes(summary: Mapping[str, Any]) -> bool:
    """Return whether the collectives of other threads, which are not timed, outweigh those of the main thread."""
    counted = summary["sent_bytes_total"] / summary["workers"]
    return bool(summary.get("background_bytes", 0) > max(counted, _MAX_BACKGROUND_BYTES * summary["steps"]))


def review_first_step(summary: Mapping[str, Any], seconds: Sequence[float]) -> list[str]:
    """Return a note if step 1 does much work that the means leave out, given the compute ``seconds`` of each step."""
    steady = summary["steady_means"]["compute_seconds_per_step"]
    steps = SteadySteps(**summary["steady_steps"])
    if not 0 < _MAX_SETUP_RATIO * max(seconds[steps.first - 1 : steps.last], default=0.0) < seconds[0]:
        return []
    fact = f"step 1 computes {seconds[0] / steady:,.0f} times as long as the later steps, and is left out"
    return [f"{fact} of the step time. If that work recurs, as the SVDs of GaLore do, run several of its periods"]


def describe_caveats(summary: Mapping[str, Any]) -> list[str]:
    """Return the headline's sentences on the caveats that matter."""
    sentences = []
    if wrappers := " and ".join(summary.get("idle_wrappers", ())):
        sentences.append(f"The script wraps a model in {wrappers}, but no gradient was reduced between ranks.")
    if (size := summary.get("background_bytes", 0)) > _MAX_BACKGROUND_BYTES * summary["steps"]:
        sentences.append(
            f"The time and bytes omit the collectives of other threads, with {format_size(size)} per rank."
        )
    for entry in summary.get("caveats", ()):
        where = f" ({join_first(entry['lines'], _MAX_LINES)})" if entry["lines"] else ""
        if entry["kind"] == "skipped_matmuls":  # their FLOPs are unknown, so no share is given
            sentences.append(f"The time omits the FLOPs of skipped GPU kernels that multiply matrices{where}.")
        elif entry["kind"] == "host":
            if entry["step_share"] > _MAX_SILENT_SHARE:
                seconds = format_time(float(f"{estimate_host_seconds(entry):.2g}"))
                sentences.append(f"The time omits work on the host, which takes about {seconds} on one core{where}.")
        elif shares := _list_large_shares(entry):
            sentences.append(f"{_SUBJECTS[entry['kind']]} {' and '.join(shares)}{where}.")
    return sentences


def find_launch_range(summary: Mapping[str, Any], compute: ComputeSettings) -> ComputeRange:
    """Return the range of the GPU time, which is wider if the script's model is unlike the fitted ones."""
    low, high = find_compute_range(compute)
    if any(entry["kind"] == "unfitted" and _list_large_shares(entry) for entry in summary.get("caveats", ())):
        return ComputeRange(min(low, UNFITTED_MODEL.low), max(high, UNFITTED_MODEL.high))
    return ComputeRange(low, high)


def _list_large_shares(entry: Mapping[str, Any]) -> list[str]:
    wholes = {"step_share": "the step", "memory_share": "the peak memory"}
    return [f"{entry[key]:.0%} of {whole}" for key, whole in wholes.items() if entry[key] > _MAX_SILENT_SHARE]


def _count_per_step(steps: Sequence[tuple[Caveat, ...]], steady: SteadySteps) -> dict[str, dict[Caveat, float]]:
    """Return how often each caveat occurs in a steady step, by kind."""
    totals = Counter[Caveat]()
    for step, caveats in enumerate(steps, 1):
        totals.update(caveats * steady.weigh(step))
    kinds: dict[str, dict[Caveat, float]] = defaultdict(dict)
    for caveat, total in totals.items():
        kinds[caveat.kind][caveat] = total / steady.length
    return kinds


def _sum_work(counts: Mapping[Caveat, float]) -> list[dict[str, Any]]:
    """Return the totals for each dtype, from which a retimed run finds the share on its own device."""
    work = []
    for format in sorted({caveat.op.format for caveat in counts}):
        ops = [(caveat.op, count) for caveat, count in counts.items() if caveat.op.format == format]
        operators = add_operators(op.operators.scale(count) for op, count in ops if op.operators)
        flops = math.fsum(count * op.flops for op, count in ops)
        size = math.fsum(count * op.memory_bytes for op, count in ops)
        serialized = operators.serialize() if operators else None
        work.append({"format": format, "flops": flops, "memory_bytes": size, "operators": serialized})
    return work
