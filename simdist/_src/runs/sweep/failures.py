"""The list of a sweep's failed points, in which each distinct error appears once."""

from __future__ import annotations

import re
from collections.abc import Iterable

from simdist._src.base.user_frames import LOCATION_PREFIX
from simdist._src.runs.sweep.runner import PointOutcome


def format_failures(failed: Iterable[PointOutcome]) -> str:
    """Return an indented entry for each failure. Points that raised the same error at the same line share one."""
    groups: dict[tuple[str, ...], tuple[str, list[str]]] = {}
    for outcome in failed:
        message, key = outcome.message, [outcome.message]
        if LOCATION_PREFIX in message:
            # The rest concerns the folder of one point.
            message = message.partition("\nresults up to step ")[0].replace("\n", "\n  ")
            key = [re.sub(r"(worker|actor) \d+", "", line) for line in message.splitlines()]
        groups.setdefault(tuple(key), (message, []))[1].append(outcome.point.name)
    return "\n".join(f"  {'; '.join(names)}: {message}" for message, names in groups.values())
