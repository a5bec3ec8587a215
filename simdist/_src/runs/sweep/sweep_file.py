"""The ``sweep.yaml`` of a folder that more than one sweep, or more than one version of a sweep, has written to.

An extended sweep updates the file. Another sweep may share the folder, but causes a warning and is stored next to it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, join_first, warn_caller
from simdist._src.base.files.folder_format import dump_settings, find_run_folders
from simdist._src.runs.resume_validation import EXECUTION_SECTIONS
from simdist._src.runs.scenario import Scenario, Sweep
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.config_diff import canonical_json, describe_differences, flatten_with_indices
from simdist._src.runs.storage.migration.added_keys import adopt_added_keys
from simdist._src.runs.storage.output_folder import is_vacant, keep_variant, name_variant
from simdist._src.runs.storage.schemas import Environment, SavedSweep, parse_stored_yaml, read_json, read_yaml
from simdist._src.runs.sweep.grid import GridPoint
from simdist._src.runs.sweep.naming import LABEL
from simdist._src.runs.user_code import compare_user_code

SWEEP_FILE = "sweep.yaml"


def write_sweep_file(
    sweep: Sweep, points: Sequence[GridPoint[Scenario]], out: Path, notify: Callable[[str], None]
) -> list[Path]:
    """Store a sweep's definition in its locked folder without losing that of other runs; return the files written.

    Args:
        points: the sweep's points, whose existing runs the caller has checked.
        notify: prints a note if the folder has runs of this sweep that it no longer lists.
    """
    file = out / SWEEP_FILE
    text = sweep.to_yaml()
    target = file
    copies = []
    given = parse_stored_yaml(text)
    try:
        stored = adopt_added_keys(read_yaml(file, SavedSweep), given)
    except InputError:  # a new folder, or a damaged file that has nothing to keep
        stored = given
    # Messages give only the folder's name, because `out` may be the temporary copy of a URL.
    names = {point.name for point in points}
    others = [run for run in find_run_folders(out) if run.name not in names and not is_vacant(run)]
    differences = [] if stored.get("name") == sweep.name else [f"name {stored.get('name')!r}, now {sweep.name!r}"]
    if others:
        differences += _diff_settings(stored, given) + _diff_code(others, points)
        listed = join_first([run.name for run in others], 3)
        merged = None if differences else _merge_grids(stored, given, others)
        if merged is None:
            target = name_variant(file, text)
        else:
            text = dump_settings(merged)
        if differences:
            warn_caller(
                f"{out.name!r} already holds another sweep ({join_first(differences, 4)}). Its runs ({listed}) and its "
                f"{SWEEP_FILE} are kept, and this sweep is stored as {target.name}. Reports and "
                "retimings of the folder compare the runs of both; choose another --out to keep them apart"
            )
        else:
            notify(f"note: {out.name!r} also holds runs that this sweep does not list ({listed}); reports include them")
    elif differences:
        warn_caller(
            f"{out.name!r} already holds another sweep ({differences[0]}). Its runs are points of this one and are "
            f"reused, and its {SWEEP_FILE} is kept as {name_variant(file).name}"
        )
        copies.append(keep_variant(file))
    write_text_atomically(target, text)
    return [*copies, target]


def _diff_settings(stored: Mapping[str, Any], given: Mapping[str, Any]) -> list[str]:
    """Describe how two sweeps differ in the settings that neither varies, and in the methods that both have."""
    free = (*EXECUTION_SECTIONS, *stored.get("over", {}), *given["over"])
    base = stored.get("base")
    before = flatten_with_indices(base if isinstance(base, Mapping) else {}, free)
    now = flatten_with_indices(given["base"], free)
    before |= flatten_with_indices(stored.get("fixed") or {}, free)
    now |= flatten_with_indices(given["fixed"], free)
    before["global_batch"] = stored.get("global_batch")
    now["global_batch"] = given.get("global_batch")
    differences = describe_differences(before, now, free)
    methods = stored.get("methods", {})
    changed = [label for label, keys in given["methods"].items() if methods.get(label, keys) != keys]
    return differences + [f"the settings of the method {label!r}" for label in changed]


def _diff_code(runs: Sequence[Path], points: Sequence[GridPoint[Scenario]]) -> list[str]:
    """Describe the changes since ``runs`` in the user's code that the points also use."""
    scenarios = {point.name: point.scenario.to_dict() for point in points}
    differences: dict[str, None] = {}
    for run in runs:
        with suppress(InputError):  # reports name a damaged run
            code = compare_user_code(read_json(run / "environment.json", Environment), scenarios)
            differences |= dict.fromkeys(f"the code of {code.describe(key)}" for key in code.certain)
    return list(differences)


def _merge_grids(stored: Mapping[str, Any], given: Mapping[str, Any], others: Sequence[Path]) -> dict[str, Any] | None:
    """Return ``given`` with the methods and values that only ``stored`` lists, or None if they form no single grid."""
    labels = set(given["methods"])
    for run in others:
        with suppress(InputError):
            labels.add(read_yaml(run / "scenario.yaml").get(LABEL))
    # A method without runs was renamed or deleted.
    methods = {label: keys for label, keys in stored.get("methods", {}).items() if label in labels}
    old = _list_axes(methods, stored.get("over", {}))
    new = _list_axes(given["methods"], given["over"])
    reduced = {axis for axis in old if old[axis].keys() - new.get(axis, {}).keys()}
    extended = {axis for axis in new if new[axis].keys() - old.get(axis, {}).keys()}
    if not reduced:
        return dict(given)
    if old.keys() != new.keys() or (extended and len(reduced | extended) > 1):
        return None
    over = {key: list((old[key] | new[key]).values()) for key in given["over"]}
    return {**given, "methods": methods | given["methods"], "over": over}


def _list_axes(methods: Mapping[str, Any], over: Mapping[str, Sequence[Any]]) -> dict[str | None, dict[str, Any]]:
    """Return the values of each axis by a comparable form of them. The axis of the methods is None."""
    axes: dict[str | None, dict[str, Any]] = {None: dict(methods)} if methods else {}
    return axes | {key: {canonical_json(value): value for value in values} for key, values in over.items()}
