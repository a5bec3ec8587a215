"""Retiming in memory that gives the methods of a report the same overlap and connections on the slow links."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

from simdist.errors import InputError
from simdist.network.bottleneck_links import has_windows
from simdist.results.compare.assumptions import find_subjects, format_changes
from simdist.results.compare.conditions import CONNECTIONS, OVERLAP, Condition, identify_without, is_declared
from simdist.results.compare.grouping import select_method_settings
from simdist.results.compare.labels import join_labels
from simdist.results.compare.link_use import CONNECTIONS_KEY, LinkUse, may_share_connections
from simdist.results.compare.timings import list_bandwidths
from simdist.results.io.run_reader import Run
from simdist.results.summary_tables.base import TIE_TOLERANCE
from simdist.runs.retime.run_simulator import RunSimulator
from simdist.scenario.overrides import override
from simdist.timing.overlap import FSDP, Dataflow, NoOverlap, Overlap

#: Overrides of timing settings, by run.
Changes: TypeAlias = "Mapping[Run, Mapping[str, Any]]"


def align_link_use(
    runs: Sequence[Run], simulator: RunSimulator, given: Collection[str]
) -> tuple[list[Run], list[str], dict[Path, LinkUse]]:
    """Give every method the overlap and the connections of the one that has the most.

    Args:
        given: the dotted keys that the user has named for this report. Their values stay.

    Returns:
        The runs, a sentence for each condition that was made equal, and the link use that each folder then has.
    """
    if len(_group_methods(runs)) < 2:
        return [*runs], [], {}
    kept = {*given, *find_subjects(runs)}
    sentences = []
    if not is_declared(kept, ("overlap",)) and (changes := _match_overlap(runs, simulator)):
        policy = ", ".join(format_changes(next(iter(changes.values()))))
        runs, who = _apply(runs, changes, simulator)
        sentences += _state(OVERLAP, who, policy, "overlap.policy=VALUE")
    rate = max((rate for run in runs for rate in list_bandwidths(run)), default=None)
    changes = match_connections({run: {} for run in runs}, simulator)
    is_limited = any(_gains(run, own, rate, simulator) for run, own in changes.items())
    if is_limited and may_share_connections(kept):
        runs, who = _apply(runs, changes, simulator)
        sentences += _state(CONNECTIONS, who, f"more TCP windows ({CONNECTIONS_KEY})", f"{CONNECTIONS_KEY}=1")
    uses = {run.path: simulator.measure_link_use(run) for run in runs}
    return [*runs], sentences, {path: use if is_limited else LinkUse(use.overlaps) for path, use in uses.items()}


def match_connections(changes: Changes, simulator: RunSimulator) -> dict[Run, dict[str, float]]:
    """Return the overrides that give each method the connections of the one with the most, under ``changes``."""
    methods = {}
    for runs in _group_methods([*changes]):
        with suppress(InputError):  # the report says why a run cannot be simulated, next to its utilization
            settings = override(simulator.read_settings(runs[0]), changes[runs[0]])
            if has_windows(settings.network, settings.workers):
                methods[tuple(runs)] = simulator.measure_link_use(runs[0], changes[runs[0]])
    most = max((use.connections or 0.0 for use in methods.values()), default=0.0)
    return {run: own for runs, use in methods.items() if (own := use.match_connections(most)) for run in runs}


def _group_methods(runs: Sequence[Run]) -> list[list[Run]]:
    """Group the seeds, hyperparameters, budgets and bandwidths of a method, which must get the same overrides."""
    groups: dict[str, list[Run]] = {}
    for run in runs:
        identity = identify_without(select_method_settings(run.scenario), ("steps", "network.bandwidth"))
        groups.setdefault(identity, []).append(run)
    return [*groups.values()]


def _match_overlap(runs: Sequence[Run], simulator: RunSimulator) -> dict[Run, dict[str, Any]]:
    """Return the overrides that give all runs the policy that overlaps the most, if their overlap differs."""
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
        changes = {"overlap.policy": Dataflow().policy}
        # An earlier release recorded no dependencies, so its runs may gain nothing.
        if any(simulator.measure_link_use(run, changes).overlaps for run in scenarios if achieved[run] is False):
            best = Dataflow()
    keys = {"policy", *(key for one in policies.values() for key in one.model_dump(exclude_defaults=True))}
    changes = {f"overlap.{key}": value for key, value in best.model_dump(mode="json", include=keys).items()}
    return {run: changes for run, policy in policies.items() if policy != best}


def _rank_overlap(policy: Overlap) -> tuple[bool, bool, int, int, str]:
    """Order policies by how much they overlap. Their text breaks ties, so that the order of the runs does not."""
    buckets = policy.buckets if isinstance(policy, Dataflow) else 0
    return policy.overlaps_updates, not isinstance(policy, NoOverlap), buckets, policy.gathered_ahead, repr(policy)


def _gains(run: Run, changes: Mapping[str, Any], rate: float | None, simulator: RunSimulator) -> bool:
    """Return whether overrides shorten a run at a bandwidth, or might if it cannot be simulated."""
    link = {} if rate is None or run.bandwidth is None else {"network.bandwidth": rate}
    try:
        before, after = (simulator.simulate(run, {**link, **one})["simulated_seconds"][-1] for one in ({}, changes))
    except InputError:
        return True
    return bool(before > (1 + TIE_TOLERANCE) * after)


def _apply(runs: Sequence[Run], changes: Changes, simulator: RunSimulator) -> tuple[list[Run], list[str]]:
    """Return the runs under their overrides, and the labels of those that changed; none unless all can."""
    try:
        retimed = {run: simulator.retime(run, own) for run, own in changes.items()}
    except InputError:  # the conclusion then says that the runs differ
        return [*runs], []
    return [retimed.get(run, run) for run in runs], [group[0].label for group in _group_methods([*retimed])]


def _state(condition: Condition, labels: Sequence[str], change: str, opposite: str) -> list[str]:
    if not labels:
        return []
    verb = "is" if len(labels) == 1 else "are"
    who = join_labels(labels, limit=3)
    return [f"For equal {condition.name}, {who} {verb} retimed with {change}; --retime {opposite} prevents that."]
