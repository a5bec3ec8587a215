"""How runs get on, for whoever looks on from another process: told by their folders alone.

A run writes its tables together, at its end. Until then it notes now and then how far it is, in a hidden file that no
result depends on.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import Field

from simdist.errors import InputError
from simdist.results.io.atomic import aside
from simdist.results.io.run_reader import TUNING, folders_below
from simdist.results.io.schemas import Amount, Count, Saved, SavedScenario, Summary, read_json, read_yaml

#: wall seconds between two notes
EVERY = 2.0
#: rows of a note
ROWS = 60
_NOTE = ".progress.json"


class Row(Saved):
    """What a note has of a row of ``steps.parquet``."""

    step: Count
    train_loss: float | None = None
    simulated_seconds: Amount = 0.0
    sent_bytes_total: Count = 0
    wall_seconds: Amount = 0.0


class Note(Saved):
    """The hidden file: rows of the run so far, evenly spread, the last one always."""

    rows: list[Row] = Field(min_length=1)


def note(folder: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    """Write down how far a run is.

    Args:
        rows: all of ``steps.parquet`` so far.

    Raises:
        OSError: when it cannot be written.
    """
    spread = rows[:: -(-len(rows) // ROWS)]
    told = [{name: row[name] for name in Row.model_fields} for row in (*spread, rows[-1])]
    for row in told:
        if row["train_loss"] is not None and not math.isfinite(row["train_loss"]):
            row["train_loss"] = None
    with aside(folder / _NOTE) as draft:
        draft.write_text(json.dumps({"rows": told}), encoding="utf-8")


def end_notes(folder: Path) -> None:
    """Delete the note: the run's tables say more."""
    (folder / _NOTE).unlink(missing_ok=True)


@dataclass(frozen=True)
class Look:
    """A run as an onlooker sees it.

    Attributes:
        name: of its folder, from where was looked.
        status: ``runs``, ``begins``, or that of ``summary.json``.
        step, steps: the last one, and how many there will be.
        losses: training loss so far, evenly spread over the steps; of a run that has ended the last one alone.
        simulated_seconds, sent_bytes: so far, the latter of all workers.
        step_seconds: wall time that a step takes of late; NaN: not known.
        heard: when it last wrote, in seconds since 1970; 0 where that does not matter.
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
        """Return the wall time until its end, if steps take what they took of late; NaN: not known.

        Args:
            now: in seconds since 1970.
        """
        return 0.0 if self.ended else max(0.0, (self.steps - self.step) * self.step_seconds - (now - self.heard))


def look(path: Path) -> list[Look]:
    """Return all runs at or below a folder, trials of a tuning too; none where there is nothing yet.

    Raises:
        InputError: for a damaged folder.
    """
    return [_look(folder, path) for folder in _runs(path)]


def _runs(path: Path) -> Iterator[Path]:
    for folder, kind in folders_below(path):
        if kind != "tuning":
            yield folder
        elif folder != path:
            yield from _runs(folder)


def _look(folder: Path, path: Path) -> Look:
    name = path.resolve().name if folder == path else folder.relative_to(path).as_posix()
    told, summary = folder / _NOTE, folder / "summary.json"
    try:
        if told.exists():
            return _under_way(name, folder, Note.model_validate(read_json(told, Note)).rows, told.stat().st_mtime)
        if summary.exists():
            return _ended(name, Summary.model_validate(read_json(summary, Summary)))
    except (InputError, FileNotFoundError):
        if told.exists() or summary.exists():
            raise  # else the run has ended, or begun, between two of these lines
    return Look(name, "begins", steps=_steps(folder))


def _under_way(name: str, folder: Path, rows: Sequence[Row], heard: float) -> Look:
    last, before = rows[-1], rows[len(rows) // 2 - 1 if len(rows) > 2 else 0]
    pace = (last.wall_seconds - before.wall_seconds) / max(1, last.step - before.step) or last.wall_seconds / last.step
    losses = [row.train_loss for row in rows if row.train_loss is not None]
    so_far = losses, last.simulated_seconds, last.sent_bytes_total
    return Look(name, "runs", last.step, _steps(folder), *so_far, pace, heard)


def _ended(name: str, found: Summary) -> Look:
    loss = [] if found.final_train_loss is None else [found.final_train_loss]
    so_far = loss, found.simulated_seconds, found.sent_bytes_total
    return Look(name, found.status or "done", found.steps, found.steps, *so_far)


def _steps(folder: Path) -> int:
    return SavedScenario.model_validate(read_yaml(folder / "scenario.yaml")).steps


# --- how many there will be --------------------------------------------------------------------------------------


class SavedSweep(Saved):
    """``sweep.yaml`` as plain data."""

    methods: dict[str, Any] = Field(default_factory=dict)
    over: dict[str, list[Any]] = Field(default_factory=dict)


def expected(path: Path, runs: Sequence[Look]) -> float:
    """Return how many runs a folder will hold: infinity where that is still open, 0 where nothing tells.

    Args:
        runs: that it holds already; a study's trials are known by then.

    Raises:
        InputError: for a damaged ``sweep.yaml``.
    """
    for below in ("", "runs/"):
        if (path / below / "sweep.yaml").is_file():
            found = SavedSweep.model_validate(read_yaml(path / below / "sweep.yaml", SavedSweep))
            others = sum(not run.name.startswith(below) for run in runs)
            return max(1, len(found.methods)) * math.prod(map(len, found.over.values())) + others
    return math.inf if (path / "study.yaml").is_file() or (path / TUNING).is_file() else 0
