"""The sentences of ``simdist plan`` about unequal sites: their shares of the batch, and which to leave out."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from simdist.results.compare.labels import join_words
from simdist.runs.estimate.batch_split import can_split_batch
from simdist.runs.estimate.core import RunEstimate
from simdist.runs.estimate.one_site import list_sites
from simdist.runs.estimate.site_selection import UnhelpfulSites
from simdist.scenario import Scenario


def name_sites(scenario: Scenario, indices: Iterable[int], names: Sequence[str]) -> str:
    """Name sites by ``names`` or by their number from 1, each with its GPUs."""
    sites, groups, labels = list_sites(scenario), scenario.compute.list_worker_groups(), []
    for index in indices:
        device = groups[sites[index][0]].device if groups else scenario.compute.device
        labels.append(f"{(names and names[index]) or f'site {index + 1}'} ({len(sites[index])}x{device})")
    return join_words(labels)


def describe_unhelpful_sites(scenario: Scenario, unhelpful: UnhelpfulSites | None, names: Sequence[str]) -> list[str]:
    """Return a sentence on the sites that are not worth including, if there are any."""
    if unhelpful is None:
        return []
    others = "the other site has" if len(list_sites(scenario)) == len(unhelpful.sites) + 1 else "the other sites have"
    factor = f"{unhelpful.speedup:,.{0 if unhelpful.speedup >= 100 else 2}f}"
    sites = name_sites(scenario, unhelpful.sites, names)
    return [f"Not worth including: {sites}. Alone, {others} {factor}x the throughput."]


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
