"""The timing settings under which runs are compared: which retimings stand for them, and how the runs still differ.

A run that is shown under other settings than its own is replaced as a whole, before runs are grouped into methods.
Every table and figure therefore reads the same settings, times and bytes from it.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from simdist._src.clock.network.link_settings import CONNECTIONS_KEY
from simdist._src.clock.timing.compute.uncertainty import read_speed_settings
from simdist._src.reports.compare.timings import describe_training, hash_results, key_without_bandwidth, list_bandwidths
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config, format_value
from simdist._src.runs.storage.grouping import group_by
from simdist._src.runs.storage.labels import join_words, rate_label
from simdist._src.runs.storage.run_reader import Run, get_bandwidth, read_retimed_run, read_retiming_conditions

#: The key that selects each section's class, whose other keys mean nothing for another class.
_SELECTORS = {"network": "topology", "compute": "device", "overlap": "policy"}
#: Keys that are no assumption on time: the axis of a report, pacing and the size of the memory.
_NEUTRAL_KEYS = (
    "network.bandwidth",
    "network.mode",
    "compute.memory",
    "compute.loss_chunks",
    "compute.fused_optimizer",
)


# --- choosing among retimings --------------------------------------------------------------------------------------


def split_request(runs: Sequence[Run], folders: Sequence[Path]) -> list[list[Path]]:
    """Group the folders of requested retimings by their settings other than the bandwidth.

    The group with the runs' own settings comes first, if there is one. The others keep their order.
    """
    points: dict[int, list[Path]] = {}
    changing = set()
    for run, run_folders in _assign_folders(runs, folders).items():
        keys = [key_without_bandwidth(read_retiming_conditions(folder)) for folder in run_folders]
        # The runs' settings may differ, but each has the points of the grid in the same order.
        order = [*dict.fromkeys(keys)]
        for key, folder in zip(keys, run_folders, strict=True):
            points.setdefault(order.index(key), []).append(folder)
        changing |= {at for at, key in enumerate(order) if key != key_without_bandwidth(run.conditions)}
    return [points[at] for at in sorted(points, key=changing.__contains__)]


def select_retimings(runs: Sequence[Run], requested: Sequence[Path] = ()) -> list[Run]:
    """Return the runs under the timing settings at which they are compared.

    Args:
        requested: folders of retimings that differ only in bandwidth, as from :func:`split_request`. Without any, the
            stored settings that all runs have at the most bandwidths are used, and otherwise each run's own.
    """
    folders = _assign_folders(runs, requested) if requested else _choose_stored(runs)
    return [_adopt_retiming(run, folders[run]) if folders.get(run) else run for run in runs]


def _assign_folders(runs: Sequence[Run], folders: Sequence[Path]) -> dict[Run, list[Path]]:
    by_parent = group_by(folders, lambda folder: os.path.realpath(folder.parent.parent))
    own = {run: by_parent.get(os.path.realpath(run.path), []) for run in runs}
    # A run that was resumed after its retiming has other steps now.
    return {
        run: [change for change in own[run] if change.name not in {old.name for old in run.outdated}] for run in runs
    }


def _choose_stored(runs: Sequence[Run]) -> dict[Run, list[Path]]:
    if find_subjects(runs):  # common settings would erase what is being compared
        return {}
    rates: dict[str, dict[Run, dict[float | None, Path]]] = {}
    for run in runs:
        stored = [(run.conditions, run.path), *((retimed.conditions, retimed.path) for retimed in run.retimed)]
        for conditions, folder in stored:
            if rate := get_bandwidth(conditions):
                rates.setdefault(key_without_bandwidth(conditions), {}).setdefault(run, {}).setdefault(rate, folder)
    shared = [by_run for by_run in rates.values() if len(by_run) == len(runs)]
    chosen = max(shared, key=lambda by_run: sum(map(len, by_run.values())), default={})
    return {run: [*folders.values()] for run, folders in chosen.items() if run.path not in folders.values()}


def _adopt_retiming(run: Run, folders: Sequence[Path]) -> Run:
    """Return the run with the results in the one of ``folders`` whose bandwidth is nearest to its own."""
    conditions = {folder: read_retiming_conditions(folder) for folder in folders}
    own_rate = run.bandwidth or 1.0
    folder = min(folders, key=lambda candidate: abs(math.log((get_bandwidth(conditions[candidate]) or 1.0) / own_rate)))
    if key_without_bandwidth(conditions[folder]) == key_without_bandwidth(run.conditions):
        return run
    retimed = read_retimed_run(run, folder)
    return replace(
        run,
        scenario=retimed.scenario,
        summary={**run.summary, **retimed.summary},
        steps=retimed.steps,
        changes=list_changes(run.conditions, retimed.conditions),
        retimed_folder=folder,
    )


def list_changes(own: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of the timing sections ``other`` that differ from those of ``own``, by dotted key."""
    return {
        f"{name}.{key}": value
        for name, section in other.items()
        for key, value in section.items()
        if canonical_json(own[name].get(key)) != canonical_json(value)
    }


def list_shown_changes(run: Run) -> dict[str, Any]:
    """Return the overrides under which a run is shown, as a user would give them to ``--retime``."""
    return {key: value for key, value in run.changes.items() if key != "network.bandwidth" and value is not None}


def format_changes(changes: Mapping[str, Any]) -> list[str]:
    """Return overrides as the ``KEY=VALUE`` arguments of a command."""
    return [f"{key}={format_value(value)}" for key, value in changes.items()]


def describe_unshown_retimings(runs: Sequence[Run]) -> list[str]:
    """Return a note if the runs have retimings under other settings than those at which they are shown."""
    keys: dict[str, None] = {}
    for run in runs:
        for conditions in {
            key_without_bandwidth(retimed.conditions): retimed.conditions for retimed in run.retimed
        }.values():
            settings = [flatten_assumptions(run), flatten_assumptions(run, conditions)]
            keys |= dict.fromkeys(_find_differing_keys(settings))
    if not keys:
        return []
    return [
        f"Retimings with another {join_words([*keys], 'or', 4)} are not shown; select them with --retime KEY=VALUE."
    ]


# --- differences between runs --------------------------------------------------------------------------------------


def flatten_assumptions(run: Run, conditions: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the settings that the times of a run, or of its retiming, depend on besides bandwidth, by dotted key."""
    conditions = conditions or run.conditions
    settings = flatten_config(conditions)
    # Only one of these two applies. A recording without operators is timed by its MFU under any software.
    speed = read_speed_settings(conditions["compute"])
    by_operator = speed.operator_model and run.lists_operators
    for key in ("mfu",) if by_operator else ("software", "attention_kernel", "uses_mfu"):
        settings.pop(f"compute.{key}", None)
    return {key: value for key, value in settings.items() if key not in _NEUTRAL_KEYS and value not in (None, [])}


def _find_differing_keys(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the keys whose values differ. Of a section whose classes differ, only the key that selects them counts."""
    keys = dict.fromkeys(key for config in settings for key in config)
    differing = [key for key in keys if len({canonical_json(config.get(key)) for config in settings}) > 1]
    selectors = {name: f"{name}.{selector}" for name, selector in _SELECTORS.items()}
    return [key for key in differing if (own := selectors[key.partition(".")[0]]) == key or own not in differing]


def _identify_training(run: Run) -> str:
    # The same imported curve may lie in several files.
    curve = {"losses": hash_results(run)} if run.imported else {}
    return canonical_json({**describe_training(run), "label": None, **curve})


def find_subjects(runs: Sequence[Run]) -> set[str]:
    """Return the timing keys that are being compared: those in which two runs of the same training differ."""
    groups = [group for group in group_by(runs, _identify_training).values() if len(group) > 1]
    return {key for group in groups for key in _find_differing_keys([*map(flatten_assumptions, group)])}


def list_timing_differences(runs: Mapping[str, Run]) -> dict[str, dict[str, str]]:
    """Return key -> label -> value for the assumptions that differ between methods but are not being compared.

    Args:
        runs: one run of each method, by label.
    """
    settings = {label: flatten_assumptions(run) for label, run in runs.items()}
    # Methods need different numbers of connections per transfer to have the same total, which is checked instead.
    subjects = {*find_subjects([*runs.values()]), CONNECTIONS_KEY}
    values = {
        key: {label: format_value(flat[key]) if key in flat else "unset" for label, flat in settings.items()}
        for key in _find_differing_keys([*settings.values()])
        if key not in subjects
    }
    trainings = {*map(_identify_training, runs.values())}
    rates = [set(list_bandwidths(run)) for run in runs.values()]
    if len(trainings) == len(runs) and all(rates) and not set.intersection(*rates):
        values["network.bandwidth"] = {label: rate_label(run.bandwidth or 0) for label, run in runs.items()}
    return values
