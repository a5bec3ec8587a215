"""The sentences that ``simdist plan`` prints first: step time, training time, bottleneck, remedy and sites."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from simdist._src.base.settings.units import format_count, format_days, format_size, format_time
from simdist._src.clock.communication.ledger import describe_padding_share, summarize_padding
from simdist._src.extras.planner.core import RunEstimate
from simdist._src.extras.planner.memory_fit import MemoryFit
from simdist._src.extras.planner.remedies import Remedy
from simdist._src.extras.planner.site_selection import SubsetPlan
from simdist._src.runs.batch_split import can_split_batch
from simdist._src.runs.one_site import list_sites
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.labels import join_words

CONVERGENCE_NOTE = "A plan says nothing about convergence: a method that sends less may need more tokens."

#: What the transfers of each ledger purpose carry.
_PAYLOADS = {
    "grad_reduce": "gradients",
    "param_gather": "parameters",
    "optimizer": "optimizer messages",
    "outer_sync": "outer updates",
    "outer_push": "uploaded changes",
    "param_pull": "downloads",
    "activation_grads": "activation gradients",
    "tensor_forward": "activations",
    "tensor_backward": "activation gradients",
    "expert_forward": "routed tokens",
    "expert_backward": "routed token gradients",
    "tied_sync": "tied weights",
}


def summarize_plan(
    plan: RunEstimate, remedy: Remedy | None, tokens: float | None, fit: MemoryFit | None = None
) -> list[str]:
    """Return the lines that state a plan's result, starting with its memory if that does not fit."""
    memory, time = plan.memory, describe_time(plan, tokens)
    needed = describe_memory(plan, memory.reserved(), memory.device)
    if not memory.fits():
        lines = [f"does not fit in memory: it needs {needed}."]
        if fit is not None and fit.plan is not None:
            lines.append(f"It fits in {round_size(fit.needed)} with {format_options(fit.settings)}:")
            lines.append(f"  {describe_time(fit.plan, tokens)}; {fit.plan.memory.verdict}.")
        elif fit is not None:
            lines += [*describe_shortfall(plan, fit), *describe_rejections(fit.rejected)]
        return [*lines, f"As configured, given enough memory: {time}.", *describe_bottleneck(plan)]
    lines = [f"{time}.", *describe_bottleneck(plan), f"Memory: {needed}; {memory.verdict}."]
    lines += describe_factor_padding(plan)
    if remedy is not None:
        change = format_options(remedy.settings)
        if remedy.settings.keys() <= {"network.bandwidth", "network.upload"}:  # --set would contradict a --link
            change = f"a faster link ({', '.join(f'{key}={rate}' for key, rate in remedy.settings.items())})"
        lines.append(f"Try {change}: {round_time(remedy.step_seconds)} per step, {remedy.speedup:.2f}x the throughput.")
    return lines


def describe_memory(plan: RunEstimate, needed: float, available: float | None) -> str:
    """Describe the bytes that a worker needs, and those of its device."""
    device = plan.scenario.compute.find_device(available)
    return f"{round_size(needed)} per GPU" + (f" ({device}: {round_size(available)})" if available else "")


def describe_factor_padding(plan: RunEstimate) -> list[str]:
    """Return a warning if the plan sends the all-zero matrices that pad its stacks."""
    sends_padding = plan.scenario.mesh.exchange_options.sends_padding
    summary = summarize_padding(plan.ledger.count_entries()) if sends_padding else {}
    return [f"{note}." for note in describe_padding_share(summary)]


def describe_rejections(reasons: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a line for each reason why a search left out layouts, given the first such layout of each."""
    return [f"Left out {format_options(settings)}: {reason}" for reason, settings in reasons.items()]


def describe_shortfall(plan: RunEstimate, fit: MemoryFit) -> list[str]:
    """Return the lines on what is missing if no layout fits."""
    assert fit.available is not None
    layout = f"with {options}" if (options := format_options(fit.settings)) else "as configured"
    state = sum(plan.memory.held.values()) * plan.scenario.workers / plan.scenario.mesh.replicas
    least = math.ceil(state / fit.available)
    advice = "Use more or larger GPUs, or a smaller model"
    if least >= plan.scenario.workers:
        advice += f": parameters and optimizer state alone take {round_size(state)}, so at least {least} GPUs"
    elif hasattr(plan.scenario.workload, "context"):
        advice += " or workload.context"
    missing = f"{round_size(fit.needed - fit.available)} per GPU"
    return [f"No layout found fits. The closest lacks {missing}, {layout}.", f"{advice}."]


def describe_step(plan: RunEstimate) -> str:
    """Describe a step's compute and communication time, and its bytes."""
    compute, exposed, hidden = (
        round_time(plan.split[f"{key}_seconds"]) for key in ("compute", "exposed_comm", "hidden_comm")
    )
    sent = round_size(math.fsum(plan.sent.values()))
    return f"per step: {compute} compute, {exposed} exposed and {hidden} hidden communication, {sent} sent per worker"


def round_size(size: float | None) -> str:
    """Format bytes with three significant digits, or None as a dash."""
    return "-" if size is None else format_size(size, digits=3)


def describe_time(plan: RunEstimate, tokens: float | None) -> str:
    """Describe the step time with its likely range, the utilization and, given a token budget, the training time."""
    step, low, high = map(round_time, (plan.step_seconds, *plan.step_range))
    text = f"{step} per step ({low} to {high}), {plan.utilisation:.1%} utilization"
    if tokens is None:
        return text
    return f"{text}, {format_days(plan.count_days(tokens))} for {format_count(tokens)} {plan.counted[1]}"


def round_time(seconds: float) -> str:
    """Format seconds with three significant digits."""
    return format_time(float(f"{seconds:.3g}"))


def describe_bottleneck(plan: RunEstimate) -> list[str]:
    """Return a line on what limits the step, and one on the tensors that load the link concerned."""
    bottleneck = plan.bottleneck
    if not bottleneck.traffic:
        return [bottleneck.describe()]
    subject = f"The slowest links in use, {bottleneck.link_text}, carry"
    if bottleneck.limit == "bandwidth":
        subject = "These links carry"
    parts = ", ".join(
        f"{part.size / bottleneck.size:.0%} {_PAYLOADS.get(part.purpose, part.purpose)} of {part.tensors}"
        for part in bottleneck.traffic
    )
    return [bottleneck.describe(), f"{subject} {round_size(bottleneck.size)} per step: {parts}."]


def format_options(settings: Mapping[str, Any]) -> str:
    """Format overrides as ``--set`` options.

    >>> format_options({"schedule": {"name": "diloco", "every": 100}, "wire.outer": "int8"})
    '--set schedule.name=diloco --set schedule.every=100 --set wire.outer=int8'
    """
    return " ".join(
        format_options({f"{key}.{inner}": part for inner, part in value.items()})
        if isinstance(value, Mapping)
        else "--set " + shlex.quote(f"{key}={'null' if value is None else value}")
        for key, value in settings.items()
        if key != "compute.groups"  # --site derives it from the other settings
    )


def name_sites(scenario: Scenario, indices: Iterable[int], names: Sequence[str]) -> str:
    """Name sites by ``names`` or by their number from 1, each with its GPUs."""
    sites, groups, labels = list_sites(scenario), scenario.compute.list_worker_groups(), []
    for index in indices:
        device = groups[sites[index][0]].device if groups else scenario.compute.device
        labels.append(f"{(names and names[index]) or f'site {index + 1}'} ({len(sites[index])}x{device})")
    return join_words(labels)


def describe_unhelpful_sites(
    scenario: Scenario, subset: SubsetPlan | None, names: Sequence[str], tokens: float | None
) -> list[str]:
    """Return a line on the sites that are not worth including, if there are any, and on the plan without them."""
    if subset is None:
        return []
    unhelpful = subset.unhelpful
    is_one_left = len(list_sites(scenario)) == len(unhelpful.sites) + 1
    others = "the other site has" if is_one_left else "the other sites have"
    factor = f"{unhelpful.speedup:,.{0 if unhelpful.speedup >= 100 else 2}f}"
    sites = name_sites(scenario, unhelpful.sites, names)
    method = "synchronous steps and " if is_one_left else ""
    plan = f"{describe_time(subset.plan, tokens)}, with {method}{format_options(subset.settings)}"
    return [f"Not worth including: {sites}. Alone, {others} {factor}x the throughput: {plan}"]


def describe_batch_split(plan: RunEstimate) -> list[str]:
    """Return a sentence on how unequal GPUs share the batch; none if the GPUs are equal."""
    scenario, (size, unit) = plan.scenario, plan.counted
    if len(groups := scenario.compute.groups) < 2:
        return []
    if not can_split_batch(scenario):
        return ["This mesh or schedule cannot split the batch by speed, so the slowest GPU sets the pace."]
    parts = (f"{size * scenario.accumulate * group.batch_share:,.0f} per {group.device}" for group in groups)
    owner = "" if scenario.mesh.stages * scenario.mesh.tensor == 1 else " pipeline or tensor group"
    shares = join_words([part + owner for part in dict.fromkeys(parts)])
    return [f"Batch: {plan.global_batch:,} {unit} per step, with {shares}."]
