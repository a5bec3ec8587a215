"""MLflow integration."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, ClassVar

from simdist._src.runs.tracking.tracker import PROJECT, RunMetadata, Tracker, is_successful, trackers

#: Parameters per request, characters per name and characters per value, within MLflow's limits.
_BATCH_SIZE, _MAX_NAME_LENGTH, _MAX_VALUE_LENGTH = 100, 250, 5000


def _sanitize(name: str) -> str:
    """Return a name that MLflow accepts: a normalized relative path of word characters and ``-.:`` or spaces.

    >>> _sanitize("weight_decay_groups.*.bias"), _sanitize("/loss//top@1")
    ('weight_decay_groups._.bias', '_/loss/_/top_1')
    """
    parts = re.sub(r"[^\w\-. :/]|^\.\.", "_", name).split("/")
    path = "/".join("_" if part in ("", ".", "..") else part for part in parts)
    return path if len(path) <= _MAX_NAME_LENGTH else f"{path[: _MAX_NAME_LENGTH - 1]}_"


def _rename(values: Mapping[str, Any], names: dict[str, str]) -> dict[str, Any]:
    """Key values by distinct names that MLflow accepts, numbering those that would collide.

    Args:
        names: the names assigned so far in this run; updated in place.
    """
    # Valid names go first, so that they keep their spelling.
    for key in sorted(values.keys() - names.keys(), key=lambda key: (_sanitize(key) != key, key)):
        name, number = _sanitize(key), 1
        while name in names.values():
            number += 1
            name = f"{_sanitize(key)[: _MAX_NAME_LENGTH - 10]}-{number}"
        names[key] = name
    return {names[key]: value for key, value in values.items()}


@trackers.register("mlflow")
class MLflow(Tracker):
    """MLflow: logs to its local store or to MLFLOW_TRACKING_URI; relative time is simulated time."""

    package: ClassVar[str] = "mlflow"

    def begin(self, run: RunMetadata) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Param

        self._client = MlflowClient()
        name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or run.group or PROJECT
        existing = self._client.get_experiment_by_name(name)
        experiment = existing.experiment_id if existing else self._client.create_experiment(name)
        self._run = self._client.create_run(experiment, run_name=run.name).info.run_id
        self._metric_names: dict[str, str] = {}
        params = [Param(key, str(value)[:_MAX_VALUE_LENGTH]) for key, value in _rename(run.settings, {}).items()]
        for start in range(0, len(params), _BATCH_SIZE):
            self._client.log_batch(self._run, params=params[start : start + _BATCH_SIZE])

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        from mlflow.entities import Metric

        sanitized = _rename(numbers, self._metric_names)
        self._client.log_batch(
            self._run, [Metric(name, value, int(1000 * seconds), step) for name, value in sanitized.items()]
        )

    def end(self, summary: Mapping[str, Any]) -> None:
        from mlflow.entities import RunTag

        self._client.log_batch(
            self._run, tags=[RunTag(key, str(value)[:_MAX_VALUE_LENGTH]) for key, value in _rename(summary, {}).items()]
        )
        self._client.set_terminated(self._run, "FINISHED" if is_successful(summary) else "FAILED")
