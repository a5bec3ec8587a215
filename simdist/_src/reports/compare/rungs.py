"""Division of runs into rungs, which are concluded separately: those of a study, or a sweep's sizes and data."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist._src.base.files.folder_format import find_ladder
from simdist._src.reports.compare.budgets import get_study_file
from simdist._src.reports.compare.training_data import get_data_hash
from simdist._src.runs.storage.config_diff import canonical_json, flatten_config, is_within
from simdist._src.runs.storage.grouping import group_by, identify_runs
from simdist._src.runs.storage.labels import format_setting
from simdist._src.runs.storage.run_reader import Run
from simdist._src.runs.storage.schemas import read_yaml

#: Stands for all the settings of the workload, if they change the number of parameters.
SIZE = "parameters"


@dataclass(frozen=True, eq=False)
class Rung:
    """The runs of all methods at one size, or at one value of other settings.

    Attributes:
        label: the settings that tell it from the other rungs, such as ``width 64, 4 replicas``.
        name: the name of its folder in a report.
        position: those settings by dotted key, with :data:`SIZE` in place of the model's.
        runs: its runs.
        folder: its folder in a study; None in a sweep.
    """

    label: str
    name: str
    position: Mapping[str, Any]
    runs: Sequence[Run]
    folder: Path | None

    @property
    def parameters(self) -> int:
        """The parameters of its first method's model; 0 if the run did not record them."""
        return int(self.position.get(SIZE) or self.runs[0].summary.get(SIZE, 0))


def split_rungs(runs: Sequence[Run]) -> list[Rung]:
    """Return the rungs of ``runs``, by size and then by their other settings; empty unless there are several."""
    folders = group_by(runs, lambda run: get_study_file(run).parent)
    ladders = {find_ladder(folder) for folder in folders}
    if len(ladders) == 1 and (ladder := ladders.pop()) is not None:
        keys = [key for rung in read_yaml(ladder / "study.yaml").get("rungs") or () for key in rung]
        return _build_rungs([*folders.values()], keys, [*folders])
    if any(run.launched for run in runs):
        return []
    groups = [*group_by(runs, lambda run: canonical_json(_select_model_settings(run))).values()]
    if len({(group[0].summary.get(SIZE), get_data_hash(group[0])) for group in groups}) < 2:
        return []
    # If the sizes do not have the same rivals, the model is a part of the methods that are being compared.
    methods = [{identity.method for identity in identify_runs([run.scenario for run in group])} for group in groups]
    if len(set.intersection(*methods)) < 2:
        return []
    return _build_rungs(groups, [key for run in runs for key in _select_model_settings(run)], [None] * len(groups))


def list_series(rungs: Sequence[Rung]) -> list[tuple[str, list[Rung]]]:
    """Return the sequences of rungs that differ in one key of their positions alone, each with that key.

    If some rung is in none of them, a single sequence holds all rungs, and its key is empty.
    """
    series = []
    for key in rungs[0].position:
        groups: dict[str, list[Rung]] = {}
        for rung in rungs:
            groups.setdefault(canonical_json({**rung.position, key: None}), []).append(rung)
        series += [(key, group) for group in groups.values() if len(group) > 1]
    return series if {rung for _, group in series for rung in group} == {*rungs} else [("", [*rungs])]


def format_position(position: Mapping[str, object]) -> str:
    """Return some or all of a rung's position as a label."""
    return ", ".join(
        f"{value:,} parameters" if key == SIZE else format_setting(key, value) or "none"
        for key, value in position.items()
    )


def _select_model_settings(run: Run) -> dict[str, Any]:
    settings = flatten_config({"workload": run.scenario.get("workload") or {}})
    ignored = ("workload.batch", "workload.partition")
    return {key: value for key, value in settings.items() if not key.startswith(ignored)}


def _build_rungs(groups: Sequence[Sequence[Run]], keys: Sequence[str], folders: Sequence[Path | None]) -> list[Rung]:
    """Name each group of runs after its values of ``keys``, which are dotted keys or sections."""
    if len(groups) < 2:
        return []
    varied = _find_varied_settings(groups, keys)
    sizes = [group[0].summary.get(SIZE) for group in groups]
    # The size stands for the workload's settings, except for those that tell two rungs of one size apart.
    kept = [
        key
        for key, values in varied.items()
        if not key.startswith("workload.") or _count_distinct([*zip(sizes, values, strict=True)]) > len({*sizes})
    ]
    rungs = []
    for index, (runs, folder) in enumerate(zip(groups, folders, strict=True)):
        position = {key: values[index] for key, values in varied.items()}
        label = ", ".join(format_setting(key, value) or f"no {key}" for key, value in position.items())
        label = label or (folder.name if folder else f"{sizes[index]:,} parameters")
        if len({*sizes}) > 1:
            position = {SIZE: sizes[index]} | {key: position[key] for key in kept}
        name = folder.name if folder else re.sub(r"[^\w.]+", "-", label)[:100].strip(".-")
        rungs.append(Rung(label, name, position, runs, folder))
    return sorted(rungs, key=lambda rung: [_make_sortable(value) for value in rung.position.values()])


def _find_varied_settings(groups: Sequence[Sequence[Run]], keys: Sequence[str]) -> dict[str, list[Any]]:
    """Return the value in each group of those ``keys`` that vary, taken from the method in which each varies most."""
    by_label = [{run.scenario.get("label"): flatten_config(run.scenario) for run in group[::-1]} for group in groups]
    shared = [label for label in by_label[0] if all(label in settings for settings in by_label)]
    varied = {}
    for section in dict.fromkeys(keys):
        names = (name for settings in by_label for names in settings.values() for name in names)
        for key in dict.fromkeys(name for name in names if is_within(name, [section])):
            rows = [[settings[label].get(key) for settings in by_label] for label in shared]
            values = max(rows, key=_count_distinct, default=[])
            if _count_distinct(values) > 1:
                varied[key] = values
    return varied


def _count_distinct(values: Sequence[Any]) -> int:
    return len({*map(canonical_json, values)})


def _make_sortable(value: Any) -> tuple[float, str]:
    return (value, "") if isinstance(value, int | float) else (0, str(value))
