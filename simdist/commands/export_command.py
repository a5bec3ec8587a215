"""``simdist export``: runs that have ended, in a tool in which others are watched."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from simdist.results.io.staging import fetched
from simdist.tracking.exporter import export


def export_command(paths: list[str], to: list[str]) -> dict[str, Any]:
    """Bring all runs at or below some folders or URLs to trackers, and return which.

    Raises:
        InputError: for tools that cannot be used, or folders without runs.
        RunError: when a tool failed.
    """
    with ExitStack() as stack:
        places = [stack.enter_context(fetched(path)) for path in paths]
        runs = [str(run) for run in export([place.here for place in places], to)]
        for place in places:
            runs = [place.shown(run) for run in runs]
    print(f"Brought to {', '.join(to)}: {len(runs)} run{'s' if len(runs) > 1 else ''}")
    return {"to": to, "runs": runs}
