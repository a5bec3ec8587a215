"""The identity of the runs' data. Losses on different data do not rank methods."""

from __future__ import annotations

from collections.abc import Sequence

from simdist._src.base.errors import InputError, join_first
from simdist._src.runs.storage.config_diff import canonical_json
from simdist._src.runs.storage.grouping import group_by
from simdist._src.runs.storage.run_reader import Run

_HASH_DIGITS = 12
_MAX_NAMES = 3


def get_data_hash(run: Run) -> str:
    """Return the start of a run's ``data_sha256``; empty for plans, scripts and others whose data is unknown."""
    recorded = str(run.environment.get("data_sha256") or "")
    return "" if recorded.startswith("none") else recorded[:_HASH_DIGITS]


def describe_different_data(runs: Sequence[Run]) -> str:
    """Return the runs' labels by the hash of their data; empty unless there are several hashes."""
    groups = group_by([run for run in runs if get_data_hash(run)], get_data_hash)
    parts = [f"{key}: {join_first([run.label for run in group], _MAX_NAMES)}" for key, group in groups.items()]
    return f"different data (data_sha256 {'; '.join(parts)})" if len(groups) > 1 else ""


def check_unchanged_data(runs: Sequence[Run]) -> None:
    """Raise InputError if runs with the same workload saw different data, so that they would pass for one method."""
    for group in group_by(runs, lambda run: canonical_json(run.scenario.get("workload"))).values():
        if difference := describe_different_data(group):
            raise InputError(
                f"got runs of the same workload that were trained on {difference}; expected the same data: train "
                "them again, or compare only the folders with one hash"
            )
