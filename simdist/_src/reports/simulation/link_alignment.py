"""Retiming in memory that gives the methods of a report the same overlap and connections on the slow links."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

from simdist._src.base.errors import InputError
from simdist._src.clock.network.bottleneck_links import has_windows
from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.clock.timing.overlap import FSDP, Dataflow, NoOverlap, Overlap
from simdist._src.clock.timing.overlap.bucket_choice import chooses_buckets
from simdist._src.reports.compare.assumptions import find_subjects, format_changes
from simdist._src.reports.compare.conditions import CONNECTIONS, OVERLAP, Condition, identify_without, is_declared
from simdist._src.reports.compare.link_use import LinkUse, count_most_connections
from simdist._src.reports.compare.timings import list_bandwidths
from simdist._src.reports.compare.verdict import RESOLUTION
from simdist._src.reports.simulation.run_simulator import RunSimulator
from simdist._src.runs.storage.grouping import select_method_settings
from simdist._src.runs.storage.labels import join_labels
from simdist._src.runs.storage.run_reader import Run

#: Overrides of timing settings, by run.
Changes: TypeAlias = "Mapping[Run, Mapping[str, Any]]"


def align_link_use(
    runs: Sequence[Run], simulator: RunSimulator, given: Collection[str]
) -> tuple[list[Run], list[str], dict[Path, LinkUse]]:
    """Give every method the overlap policy and the connections of the one that has the most.

    Args:
        given: the dotted keys that the user has named for this report. Their values stay.

    Returns:
        The runs, a sentence for each condition whose change affects their times, and the link use of each folder.
    """
    if len(_group_methods(runs)) < 2:
        return [*runs], [], {}
    sentences = []
    if not is_declared({*given, *find_subjects(runs)}, ("overlap",)) and (changes := _match_overlap(runs, simulator)):
        policy = ", ".join(dict.fromkeys(text for texts in changes.values() for text in format_changes(texts)))
        runs, who = _apply(runs, changes, simulator.retime)
        sentences += _state(OVERLAP, who, policy, "overlap.policy=VALUE")
    shares = find_shares({run: {} for run in runs}, simulator)
    if may_share_connections(runs):
        runs, who = _apply(runs, shares, partial(_give_connections, simulator))
        sentences += _state(CONNECTIONS, who, f"more TCP windows ({CONNECTIONS_KEY})", f"{CONNECTIONS_KEY}=1")
    # Connections that remain unequal are a difference only if they change a time.
    is_limited = not any(run.connections for run in runs) and any(_gains(*item, simulator) for item in shares.items())
    uses = {run.path: simulator.measure_link_use(run) for run in runs}
    return [*runs], sentences, {path: use if is_limited else LinkUse(use.overlaps) for path, use in uses.items()}


def may_share_connections(runs: Iterable[Run]) -> bool:
    """Return whether no run has a ``network.parallel_connections`` of the user's, from training or from a retiming."""
    return all(run.conditions["network"].get("parallel_connections") is None for run in runs)


def find_shares(changes: Changes, simulator: RunSimulator) -> dict[Run, float]:
    """Return the ``network.parallel_connections`` that runs need, under their ``changes``, for equal connections."""
    uses = {tuple(runs): simulator.measure_link_use(runs[0], changes[runs[0]]) for runs in _group_methods([*changes])}
    most = count_most_connections(uses.values())
    return {run: share for runs, use in uses.items() if (share := use.match_connections(most)) for run in runs}


def _give_connections(simulator: RunSimulator, run: Run, connections: float) -> Run:
    """Return the run with so many connections on every link. Its times stay if its own links have no TCP windows."""
    shared = replace(run, connections=connections)
    settings = simulator.read_settings(run)
    return simulator.retime(shared, {}) if has_windows(settings.network, settings.workers) else shared


def _group_methods(runs: Sequence[Run]) -> list[list[Run]]:
    """Group the seeds, hyperparameters, budgets and bandwidths of a method, which must get the same overrides."""
    groups: dict[str, list[Run]] = {}
    for run in runs:
        identity = identify_without(select_method_settings(run.scenario), ("steps", "network.bandwidth"))
        groups.setdefault(identity, []).append(run)
    return [*groups.values()]


def _match_overlap(runs: Sequence[Run], simulator: RunSimulator) -> dict[Run, dict[str, Any]]:
    """Return the overrides that give all runs the policy that overlaps the most. A run keeps its own buckets."""
    scenarios = [run for run in runs if not run.launched]
    try:
        policies = {run: simulator.read_settings(run).overlap for run in scenarios}
    except InputError:
        return {}
    achieved = {run: simulator.measure_link_use(run).overlaps for run in scenarios}
    best = max(policies.values(), key=_rank_overlap, default=None)
    if best is None:
        return {}
    if any(best.problem(simulator.read_settings(run).mesh.shards, True) for run in scenarios):
        best = FSDP()  # it suits every mesh
    if {*achieved.values()} >= {False, True} and not best.overlaps_updates:
        # A run whose recording has no dependencies gains nothing.
        late = (run for run in scenarios if achieved[run] is False)
        if any(simulator.measure_link_use(run, {"overlap": Dataflow()}).overlaps for run in late):
            best = Dataflow()
    keys = {
        "policy",
        *(key for policy in (best, *policies.values()) for key in policy.model_dump(exclude_defaults=True)),
    }
    changes = {}
    for run, policy in policies.items():
        kept = {"buckets"} if isinstance(policy, Dataflow) else set()
        if policy.model_dump(exclude=kept) != best.model_dump(exclude=kept):
            values = best.model_dump(mode="json", include=keys - kept)
            changes[run] = {f"overlap.{key}": value for key, value in values.items()}
    return changes


def _rank_overlap(policy: Overlap) -> tuple[bool, bool, bool, int, int, str]:
    """Order policies by how much they overlap. Their text breaks ties, so that the order of the runs does not."""
    buckets = policy.max_buckets if isinstance(policy, Dataflow) else 0
    overlaps = not isinstance(policy, NoOverlap)
    return policy.overlaps_updates, overlaps, chooses_buckets(policy), buckets, policy.gathered_ahead, repr(policy)


def _gains(run: Run, connections: float, simulator: RunSimulator) -> bool:
    """Return whether more connections shorten a run at its highest bandwidth, or might if it cannot be simulated."""
    settings = simulator.read_settings(run)
    if not has_windows(settings.network, settings.workers):
        return False
    link = {} if run.bandwidth is None else {"network.bandwidth": max(list_bandwidths(run))}
    try:
        before = simulator.simulate(run, link)["simulated_seconds"][-1]
        after = simulator.simulate(run, {**link, CONNECTIONS_KEY: connections})["simulated_seconds"][-1]
    except InputError:
        return True
    return bool(before > (1 + RESOLUTION) * after)


def _apply[Change](
    runs: Sequence[Run], changes: Mapping[Run, Change], change: Callable[[Run, Change], Run]
) -> tuple[list[Run], list[str]]:
    """Return the runs with their ``changes``, and the labels of those whose results change; none unless all can."""
    try:
        changed = {run: change(run, changed) for run, changed in changes.items()}
    except InputError:  # the conclusion then says that the runs differ
        return [*runs], []
    named = [run for run, new in changed.items() if new.scenario != run.scenario or _differ_in_time(run, new)]
    return [changed.get(run, run) for run in runs], [group[0].label for group in _group_methods(named)]


def _differ_in_time(run: Run, other: Run) -> bool:
    before, after = ([compared.steps, *list_bandwidths(compared).values()] for compared in (run, other))
    ends = [
        (old["simulated_seconds"][-1], new["simulated_seconds"][-1]) for old, new in zip(before, after, strict=True)
    ]
    return not all(math.isclose(*pair) for pair in ends)


def _state(condition: Condition, labels: Sequence[str], change: str, opposite: str) -> list[str]:
    if not labels:
        return []
    verb = "is" if len(labels) == 1 else "are"
    who = join_labels(labels, limit=3)
    return [f"For equal {condition.name}, {who} {verb} retimed with {change}; --retime {opposite} prevents that."]
