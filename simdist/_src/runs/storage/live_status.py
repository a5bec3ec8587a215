"""Monitoring of runs from another process through their output folders.

A run writes its tables only when it ends. Until then it periodically updates a hidden progress file, which no result
depends on.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import Field

from simdist._src.base.errors import InputError
from simdist._src.runs.storage.atomic import write_text_atomically
from simdist._src.runs.storage.run_reader import TUNING_FILE, find_result_folders
from simdist._src.runs.storage.schemas import (
    Amount,
    Count,
    FileSchema,
    SavedScenario,
    SavedSweep,
    Summary,
    read_json,
    read_yaml,
)

#: wall-clock seconds between updates of the progress file
UPDATE_INTERVAL = 2.0
#: maximum number of evenly spaced rows in the progress file
MAX_PROGRESS_ROWS = 60
_PROGRESS_FILE = ".progress.json"


class ProgressRow(FileSchema):
    """One training step's metrics, as stored in the ``.progress.json`` file that is used to monitor a run."""

    step: Count
    train_loss: float | None = None
    simulated_seconds: Amount = 0.0
    sent_bytes_total: Count = 0
    wall_seconds: Amount = 0.0


class ProgressSchema(FileSchema):
    """Schema of ``.progress.json``: the metrics of evenly spaced training steps so far, always including the latest."""

    rows: list[ProgressRow] = Field(min_length=1)


def write_progress(folder: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    """Write a sample of ``rows``, the metrics of every step so far, to ``.progress.json`` in the run's ``folder``.

    Other processes read that file to monitor the run. Raises OSError if it cannot be written.
    """
    sampled = rows[:: -(-len(rows) // MAX_PROGRESS_ROWS)]
    records = [{name: row[name] for name in ProgressRow.model_fields} for row in (*sampled, rows[-1])]
    for row in records:
        if row["train_loss"] is not None and not math.isfinite(row["train_loss"]):
            row["train_loss"] = None
    write_text_atomically(folder / _PROGRESS_FILE, json.dumps({"rows": records}))


def delete_progress(folder: Path) -> None:
    """Delete the live monitoring file, ``.progress.json``, from a run's ``folder`` once its results are written."""
    (folder / _PROGRESS_FILE).unlink(missing_ok=True)


@dataclass(frozen=True)
class RunStatus:
    """A snapshot of a run's progress, read from its folder.

    Attributes:
        name: the run folder, relative to the monitored path.
        status: ``begins`` (starting), ``runs`` (running), or the status in ``summary.json``.
        step, steps: the latest step and the total number of steps, which is 0 while ``simdist launch`` runs a script.
        losses: training losses at evenly spaced steps; only the final loss once the run has ended.
        simulated_seconds, sent_bytes: totals so far; bytes are summed over all workers.
        step_seconds: recent wall-clock time per step; NaN if unknown.
        heard: Unix time of the last progress update; 0 unless the run is in progress.
    """

    name: str
    status: str
    step: int = 0
    steps: int = 0
    losses: Sequence[float] = ()
    simulated_seconds: float = 0.0
    sent_bytes: int = 0
    step_seconds: float = math.nan
    heard: float = 0.0

    @property
    def ended(self) -> bool:
        return self.status not in ("runs", "begins")

    def seconds_left(self, now: float) -> float:
        """Estimate the wall-clock seconds left at Unix time ``now`` from the recent step time; 0 if that is unknown."""
        return 0.0 if self.ended else max(0.0, (self.steps - self.step) * self.step_seconds - (now - self.heard))


def read_run_statuses(path: Path) -> list[RunStatus]:
    """Return the status of every run at or below a folder, including tuning trials.

    Raises:
        InputError: if a run folder is damaged.
    """
    return [_read_status(folder, path) for folder in _find_run_folders(path)]


def _find_run_folders(path: Path) -> Iterator[Path]:
    for folder, kind in find_result_folders(path):
        if kind != "tuning":
            yield folder
        elif folder != path:
            yield from _find_run_folders(folder)


def _read_status(folder: Path, path: Path) -> RunStatus:
    name = path.resolve().name if folder == path else folder.relative_to(path).as_posix()
    progress, summary = folder / _PROGRESS_FILE, folder / "summary.json"
    try:
        if progress.exists():
            rows = ProgressSchema.model_validate(read_json(progress, ProgressSchema)).rows
            return _running_status(name, folder, rows, progress.stat().st_mtime)
        if summary.exists():
            return _final_status(name, Summary.model_validate(read_json(summary, Summary)))
    except InputError, FileNotFoundError:
        if progress.exists() or summary.exists():
            raise  # otherwise the run started or ended between the check and the read
    return RunStatus(name, "begins", steps=_total_steps(folder))


def _running_status(name: str, folder: Path, rows: Sequence[ProgressRow], updated_at: float) -> RunStatus:
    last, before = rows[-1], rows[len(rows) // 2 - 1 if len(rows) > 2 else 0]
    pace = (last.wall_seconds - before.wall_seconds) / max(1, last.step - before.step) or last.wall_seconds / last.step
    losses = [row.train_loss for row in rows if row.train_loss is not None]
    so_far = losses, last.simulated_seconds, last.sent_bytes_total
    return RunStatus(name, "runs", last.step, _total_steps(folder), *so_far, pace, updated_at)


def _final_status(name: str, found: Summary) -> RunStatus:
    loss = [] if found.final_train_loss is None else [found.final_train_loss]
    so_far = loss, found.simulated_seconds, found.sent_bytes_total
    return RunStatus(name, found.status or "done", found.steps, found.steps, *so_far)


def _total_steps(folder: Path) -> int:
    scenario = SavedScenario.model_validate(read_yaml(folder / "scenario.yaml"))
    return 0 if scenario.launch else scenario.steps


def count_expected_runs(path: Path, runs: Sequence[RunStatus]) -> float:
    """Return the number of training runs that the folder ``path`` will hold when its sweep or study is complete.

    A sweep is a grid of runs. A study tunes hyperparameters and then runs a final sweep; its tuning trials are counted
    from ``runs``, the runs already in the folder. Returns infinity for a study or hyperparameter search whose count is
    not yet known, and 0 for any other kind of folder. Raises InputError if ``sweep.yaml`` is damaged.
    """
    for prefix in ("", "runs/"):
        if (path / prefix / "sweep.yaml").is_file():
            sweep = SavedSweep.model_validate(read_yaml(path / prefix / "sweep.yaml", SavedSweep))
            others = sum(not run.name.startswith(prefix) for run in runs)
            return max(1, len(sweep.methods)) * math.prod(map(len, sweep.over.values())) + others
    return math.inf if (path / "study.yaml").is_file() or (path / TUNING_FILE).is_file() else 0
