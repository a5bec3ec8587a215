"""The experiment tracker interface and the run metadata that trackers receive."""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from simdist._src.base.errors import InputError, format_install_command
from simdist._src.base.settings.registry import Registry
from simdist._src.base.url_redaction import redact_data
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.step_columns import COLUMNS

#: Default project name, for trackers that group runs into projects.
PROJECT = "simdist"

#: Maximum depth of a run folder below its study folder.
_MAX_DEPTH = 3

#: Conventional chart names for the columns of ``steps.parquet``. User-added columns keep their own names.
CHART_NAMES = {name: column.chart for name, column in COLUMNS.items() if name != "step"}


@dataclass(frozen=True)
class RunMetadata:
    """Metadata that a tracker receives before a run's first step.

    Attributes:
        name: the run's name within its sweep, or outside a sweep, the scenario's label or the folder's name.
        group: the name of the enclosing sweep or study, or an empty string.
        folder: the run folder.
        scenario: the resolved scenario as plain data.
    """

    name: str
    group: str
    folder: Path
    scenario: Mapping[str, Any]

    @property
    def settings(self) -> dict[str, bool | int | float | str]:
        """The scenario flattened to dotted keys and scalar values, without null entries."""
        return {
            key: value if isinstance(value, bool | int | float | str) else str(value)
            for key, value in flatten_config(self.scenario).items()
            if value is not None
        }


def build_run_metadata(folder: Path, scenario: Mapping[str, Any]) -> RunMetadata:
    """Build the tracker metadata for the run in a folder."""
    path = folder.resolve()
    groups = [
        parent for parent in path.parents[:_MAX_DEPTH] if detect_folder_kind(parent) in ("sweep", "study", "tuning")
    ]
    # Join the path components, because a tuning trial nests one run per seed inside its folder.
    point = ",".join(path.relative_to(groups[0]).parts) if groups else ""
    name = point or scenario.get("label") or path.name
    return RunMetadata(name, groups[-1].name if groups else "", folder, redact_data(scenario))


class Tracker(ABC):
    """Base class for logging one run to an experiment tracker.

    An exception from any method is reported as a warning and does not stop the run.

    Attributes:
        package: the required package, which is also the name of the extra that installs it. Empty if there is none.
    """

    package: ClassVar[str] = ""

    @abstractmethod
    def begin(self, run: RunMetadata) -> None:
        """Create the run in the tracker."""

    @abstractmethod
    def log(self, step: int, seconds: float, numbers: Mapping[str, float]) -> None:
        """Log the metrics of one step. Values can be NaN or infinite.

        Args:
            step: the step number, starting at 1.
            seconds: simulated time since the start of the run.
            numbers: the metrics, keyed by the chart names in :data:`CHART_NAMES`.
        """

    @abstractmethod
    def end(self, summary: Mapping[str, Any]) -> None:
        """Log the contents of ``summary.json`` and flush all pending data."""


trackers: Registry[type[Tracker]] = Registry("tracker")


def chosen(names: str | Iterable[str]) -> dict[str, type[Tracker]]:
    """Look up tracker classes by name and import their packages.

    Raises:
        InputError: if a name is unknown or a package is not installed.
    """
    classes = {name: trackers.get(name) for name in ([names] if isinstance(names, str) else names)}
    for name, tracker in classes.items():
        if not (isinstance(tracker, type) and issubclass(tracker, Tracker)):
            raise InputError(f"got tracker {name!r}, which is {tracker!r}; expected a class derived from Tracker")
        if tracker.package and not _is_installed(tracker.package):
            raise InputError(
                f"got tracker {name!r}, but the package {tracker.package!r} is not installed; install it with: "
                f"{format_install_command(tracker.package)}"
            )
    return classes


def _is_installed(package: str) -> bool:
    try:
        # W&B creates a ``wandb`` output folder, which imports as a namespace package if W&B is not installed.
        return importlib.import_module(package).__file__ is not None
    except ImportError:
        return False


def is_successful(summary: Mapping[str, Any]) -> bool:
    """Return whether a run finished or was stopped deliberately."""
    return summary.get("status", "done") in ("done", "stopped")


def extract_metrics(row: Mapping[str, Any]) -> dict[str, float]:
    """Return the non-null metrics of a ``steps.parquet`` row, keyed by chart name.

    >>> extract_metrics({"step": 3, "train_loss": 2.5, "val_loss": None, "mine": 1.0})
    {'train/loss': 2.5, 'mine': 1.0}
    """
    return {CHART_NAMES.get(key, key): value for key, value in row.items() if key != "step" and value is not None}
