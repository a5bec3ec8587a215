"""MLflow integration."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, ClassVar

from simdist.tracking.tracker import PROJECT, RunMetadata, Tracker, is_successful, trackers

#: Parameters per request and characters per value, within MLflow's limits.
_BATCH_SIZE, _MAX_VALUE_LENGTH = 100, 5000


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
        params = [Param(key, str(value)[:_MAX_VALUE_LENGTH]) for key, value in run.settings.items()]
        for start in range(0, len(params), _BATCH_SIZE):
            self._client.log_batch(self._run, params=params[start : start + _BATCH_SIZE])

    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        from mlflow.entities import Metric

        # User-defined metric names can contain characters that MLflow rejects.
        sanitized = {re.sub(r"[^\w\-. :/]", "_", name): value for name, value in numbers.items()}
        self._client.log_batch(
            self._run, [Metric(name, value, int(1000 * seconds), step) for name, value in sanitized.items()]
        )

    def end(self, summary: Mapping[str, Any]) -> None:
        from mlflow.entities import RunTag

        self._client.log_batch(
            self._run, tags=[RunTag(key, str(value)[:_MAX_VALUE_LENGTH]) for key, value in summary.items()]
        )
        self._client.set_terminated(self._run, "FINISHED" if is_successful(summary) else "FAILED")
