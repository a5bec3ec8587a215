"""``simdist export``: send finished runs to experiment trackers."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from simdist._src.runs.storage.staging import open_results
from simdist._src.runs.tracking.exporter import export


def export_command(paths: list[str], to: list[str]) -> dict[str, Any]:
    """Export all runs at or below the given folders or URLs, and return the tracker names and run locations.

    Raises:
        InputError: if a tracker is unknown or not installed, or a folder contains no runs.
        RunError: if a tracker fails.
    """
    with ExitStack() as stack:
        places = [stack.enter_context(open_results(path)) for path in paths]
        runs = [str(run) for run in export([place.local_folder for place in places], to)]
        for place in places:
            runs = [place.display(run) for run in runs]
    print(f"Exported {len(runs)} run{'s' if len(runs) > 1 else ''} to {', '.join(to)}")
    return {"to": to, "runs": runs}
