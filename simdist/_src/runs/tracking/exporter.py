"""Export of finished runs from their folders to experiment trackers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from simdist._src.base.errors import RunError, format_command
from simdist._src.runs.storage.output_folder import detect_folder_kind
from simdist._src.runs.storage.recorder import read_rows
from simdist._src.runs.storage.run_reader import find_runs
from simdist._src.runs.storage.schemas import Summary, read_json, read_yaml
from simdist._src.runs.tracking.async_logger import AsyncLogger
from simdist._src.runs.tracking.tracker import build_run_metadata, chosen


class Exporter:
    """A callable that exports finished runs to trackers. A tracker that fails is skipped for all later runs.

    Args:
        track: tracker names.
        tell: called with the run's name and a warning when a tracker fails.

    Attributes:
        failures: the reason for each failure, by tracker name.

    Raises:
        InputError: if a tracker is unknown or not installed.
    """

    def __init__(self, track: str | Iterable[str], tell: Callable[[str, str], None] = lambda run, news: None) -> None:
        self._trackers = chosen(track)
        self._warn = tell
        self.failures: dict[str, str] = {}

    def __call__(self, folder: Path) -> None:
        """Export the run in a folder. Paths that are not finished runs are ignored.

        Raises:
            InputError: if the run folder is corrupt.
        """
        if not self._trackers or detect_folder_kind(folder) != "run" or not (folder / "summary.json").is_file():
            return

        def failed(name: str, reason: str) -> None:
            self.failures[name] = reason
            retry = format_command("export", folder, "--to", name)
            self._warn(
                folder.name,
                f"warning: {name} failed ({reason}) and is skipped for the remaining runs; retry with `{retry}`",
            )

        scenario = read_yaml(folder / "scenario.yaml")
        with AsyncLogger(self._trackers, lambda: build_run_metadata(folder, scenario), failed) as logger:
            logger.end(read_rows(folder / "steps.parquet"), read_json(folder / "summary.json", Summary))
        self._trackers = {name: tracker for name, tracker in self._trackers.items() if name not in self.failures}


def export(places: Sequence[Path], to: str | Iterable[str]) -> list[Path]:
    """Export all runs at or below the given folders to trackers, and return the run folders.

    Raises:
        InputError: if a tracker is unknown or not installed, or a folder contains no runs.
        RunError: if a tracker fails.
    """
    exporter = Exporter(to)
    folders = [run.path for run in find_runs(places)]
    for folder in folders:
        exporter(folder)
        if exporter.failures:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in exporter.failures.items())
            raise RunError(f"could not export {folder}: {reasons}")
    return folders
