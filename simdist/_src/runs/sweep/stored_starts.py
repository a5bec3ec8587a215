"""Checks that the stored runs of a sweep started from the data, model and libraries that its points have today."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from simdist._src.base.errors import InputError, join_first
from simdist._src.models.config_snapshots import list_differences
from simdist._src.models.data.python_sources import describe_expected_data
from simdist._src.runs.builders import build_task
from simdist._src.runs.input_consistency import describe_workload
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.stored_models import get_commits, list_hub_models, restore_model
from simdist._src.runs.start_state import (
    StartState,
    describe_other_versions,
    describe_start,
    find_versions,
    pin_commits,
)
from simdist._src.runs.storage.migration.data_hashes import explain_old_hash
from simdist._src.runs.storage.numerics import NUMERICS_REVISION
from simdist._src.runs.storage.output_folder import is_vacant
from simdist._src.runs.storage.schemas import Environment, read_json
from simdist._src.runs.sweep.shared_starts import inspect_model
from simdist._src.runs.user_code import pin_value


def check_stored_starts(out: Path, scenarios: Mapping[str, Scenario], finished: Collection[str]) -> None:
    """Give the points the commits of the runs in ``out``, and raise InputError if anything else has changed.

    A command loads each workload once per seed, on a node if it has a cluster.

    Args:
        scenarios: each point's scenario by its folder under ``out``.
        finished: the points whose runs are reused.
    """
    stored = {}
    parents = {(out / name).parent for name in scenarios}  # a tuning has a folder for each method
    for file in sorted(file for parent in parents for file in parent.glob("[!.]*/environment.json")):
        with suppress(InputError):  # the command reports damage if it needs this run
            if not is_vacant(file.parent):
                stored[file.parent] = read_json(file, Environment)
    _pin_stored_commits(stored, scenarios.values())
    trains = any(name not in finished for name in scenarios)
    if trains:
        _reject({run: _compare_libraries(environment) for run, environment in stored.items()})
    changes = {}
    for name, scenario in scenarios.items():
        if name not in finished or (environment := stored.get(out / name, {})).get("data_sha256") is None:
            continue
        recorded = repr([environment.get(key) for key in ("data_sha256", "initial", "model")])
        compare = partial(_compare_start, environment, (out / name / "environment.json").stat().st_mtime, trains)
        key = "start", describe_workload(scenario), scenario.seed, recorded, trains
        changes[out / name] = pin_value(key, partial(inspect_model, compare, scenario))
    _reject(changes)


def _pin_stored_commits(runs: Collection[Path], scenarios: Iterable[Scenario]) -> None:
    """Resolve each revision on huggingface.co as the stored runs did, as a resumed run does."""
    for scenario in {
        describe_workload(scenario): scenario for scenario in scenarios if list_hub_models(scenario)
    }.values():
        for run in runs:
            commits = get_commits(restore_model(scenario, run))
            for name, commit in commits.items():
                pin_value((name, list_hub_models(scenario)[name]), partial(str, commit))


def _compare_libraries(environment: Mapping[str, Any]) -> str:
    """Describe the libraries of a run that now have other versions, or return an empty string."""
    libraries = environment.get("libraries", {})
    mismatch = describe_other_versions(("its start", libraries), ("this process", find_versions(libraries)))
    return mismatch and f"libraries have changed since the run started ({mismatch}); expected the same versions"


def _compare_start(environment: Mapping[str, Any], written: float, trains: bool, scenario: Scenario) -> str:
    """Describe how the data or model of ``scenario`` differs from its stored run's, or return an empty string.

    Args:
        written: the POSIX time at which ``environment`` was written.
        trains: whether the command adds runs. If not, a model that only an upgrade has changed is accepted.
    """
    scenario = pin_commits(scenario)
    task = build_task(scenario, hosts_workers=False)
    is_same = task.data_hash == environment["data_sha256"]
    if not is_same and explain_old_hash(written, scenario.to_dict()["workload"], task, environment) is None:
        return f"data has changed since the run started; expected {describe_expected_data(scenario.workload)}"
    stored = StartState.from_environment(environment)
    if stored is None or environment["numerics_revision"] != NUMERICS_REVISION:  # see warn_of_reuse
        return ""
    own = describe_start(scenario, task, "this process")
    if not trains and any(getattr(own, key) != getattr(stored, key) for key in ("libraries", "arithmetic", "commits")):
        return ""
    changed = [*list_differences(environment.get("model", {}).get("config", {}), own.config)]
    if not own.may_be_cached and (weights := stored.list_changed(own)):
        # A model function that does not repeat its own weights has not changed.
        again = describe_start(scenario, build_task(scenario, hosts_workers=False), own.place)
        unstable = own.list_changed(again)
        changed += [repr(name) for name in weights if name not in unstable]
    if not changed:
        return ""
    return f"model has changed since the run started, in {join_first(changed, 3)}; expected the same files"


def _reject(changes: Mapping[Path, str]) -> None:
    """Raise InputError if any run's description of a change is not empty."""
    if stale := [str(run) for run, change in changes.items() if change]:
        raise InputError(
            f"--out: got {stale[0]!r}, whose {changes[Path(stale[0])]}: choose another --out, or delete "
            f"{f'all {len(stale)} such runs' if stale[1:] else 'this one'}: rm -r {shlex.join(stale)}"
        )
