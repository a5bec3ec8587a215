"""Which notes about unused settings, such as ``wire.*`` codecs, to show for a group of runs.

The methods of a study share one ``wire`` section, of which each needs only a part. A setting is therefore not
reported if all runs have it and at least one uses it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

#: The words by which such a note is recognized, also in the ``environment.json`` of a stored run.
UNUSED = "has no effect on any transfer"
#: Likewise for the note on an optimizer whose compression is unused, because the mesh has one replica.
NEEDS_REPLICAS = "saves bytes only between replicas"


def parse_unused_key(note: str) -> str | None:
    """Return the dotted key that a note reports as unused, or None for any other note."""
    match = re.match(rf"(\w+\.\w+): .* {UNUSED}", note)
    return match[1] if match else None


def get_setting(scenario: Any, key: str) -> Any:
    """Return the value of ``section.name`` in a scenario or in its plain data, or None if it has none."""
    section, _, name = key.partition(".")
    return dict(dict(scenario).get(section) or {}).get(name)


def drop_shared_notes(runs: Sequence[tuple[Any, Sequence[str]]]) -> list[list[str]]:
    """Return the notes to show for each run, given its scenario and all of its notes."""
    unused = [set(map(parse_unused_key, notes)) for _, notes in runs]
    shared = {
        key
        for key in filter(None, set[str | None]().union(*unused))
        if all(get_setting(scenario, key) == get_setting(runs[0][0], key) for scenario, _ in runs)
        and any(key not in keys for keys in unused)
    }
    return [[note for note in notes if parse_unused_key(note) not in shared] for _, notes in runs]
