"""Brings runs that have ended to trackers, from their folders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from simdist.errors import RunError, command
from simdist.results.io.output_folder import kind_of
from simdist.results.io.recorder import read_rows
from simdist.results.io.run_reader import find_runs
from simdist.results.io.schemas import Summary, read_json, read_yaml
from simdist.tracking.async_logger import Following
from simdist.tracking.tracker import about, chosen


class Exporter:
    """Brings runs that have ended to trackers, one after the other. A tool that has failed once gets no more of them.

    Args:
        track: names of tools.
        tell: hears of each that fails, with the run's name.

    Attributes:
        failures: why tools failed, by their names.

    Raises:
        InputError: for tools that cannot be used.
    """

    def __init__(self, track: str | Iterable[str], tell: Callable[[str, str], None] = lambda run, news: None) -> None:
        self._chosen = chosen(track)
        self._tell = tell
        self.failures: dict[str, str] = {}

    def __call__(self, folder: Path) -> None:
        """Bring the run in a folder; any other file or folder is nothing to bring.

        Raises:
            InputError: for a damaged run folder.
        """
        if not self._chosen or kind_of(folder) != "run" or not (folder / "summary.json").is_file():
            return

        def failed(name: str, why: str) -> None:
            self.failures[name] = why
            again = command("export", folder, "--to", name)
            self._tell(folder.name, f"warning: {name} failed ({why}) and gets no more of these runs; later: `{again}`")

        scenario = read_yaml(folder / "scenario.yaml")
        with Following(self._chosen, lambda: about(folder, scenario), failed) as following:
            following.end(read_rows(folder / "steps.parquet"), read_json(folder / "summary.json", Summary))
        self._chosen = {name: tracker for name, tracker in self._chosen.items() if name not in self.failures}


def export(places: Sequence[Path], to: str | Iterable[str]) -> list[Path]:
    """Bring all runs at or below some folders to trackers, and return their folders.

    Raises:
        InputError: for tools that cannot be used, or folders without runs.
        RunError: when a tool failed.
    """
    exporter = Exporter(to)
    folders = [run.path for run in find_runs(places)]
    for folder in folders:
        exporter(folder)
        if exporter.failures:
            told = "; ".join(f"{name}: {why}" for name, why in exporter.failures.items())
            raise RunError(f"{folder} could not be brought to a tool for watching it: {told}")
    return folders
