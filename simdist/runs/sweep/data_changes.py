"""The comparison of finished runs with the data that they would train on now, before they are reused."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from simdist.errors import InputError
from simdist.runs.builders import build_task
from simdist.runs.input_consistency import describe_workload
from simdist.runs.sweep.shared_starts import inspect_model
from simdist.runs.user_code import pin_value
from simdist.scenario import Scenario
from simdist.storage.migration.data_hashes import explain_old_hash
from simdist.storage.schemas import Environment, read_json


def check_same_data(runs: Mapping[Path, Scenario]) -> None:
    """Raise InputError if the data of a run's scenario has changed since the run in that folder started.

    A command loads each workload once per seed, on a node if it has a cluster.
    """
    stale = []
    for folder, scenario in runs.items():
        file = folder / "environment.json"
        environment = read_json(file, Environment)
        key = "data", describe_workload(scenario), scenario.seed, environment.get("data_sha256")
        compare = partial(_has_same_data, environment, file.stat().st_mtime)
        if not pin_value(key, partial(inspect_model, compare, scenario)):
            stale.append(str(folder))
    if stale:
        raise InputError(
            f"--out: got {stale[0]!r}, whose data has changed since the run started; expected the same files: choose "
            f"another --out, or delete {f'all {len(stale)} such runs' if stale[1:] else 'this one'}: "
            f"rm -r {shlex.join(stale)}"
        )


def _has_same_data(environment: Mapping[str, Any], written: float, scenario: Scenario) -> bool:
    task = build_task(scenario, hosts_workers=False)
    if task.data_hash == environment.get("data_sha256"):
        return True
    return explain_old_hash(written, scenario.to_dict()["workload"], task, environment) is not None
