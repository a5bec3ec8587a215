"""The option ``--retime`` of the commands that train: validation before training, and retiming after it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import InputError
from simdist._src.runs.resume_validation import check_timing_keys
from simdist._src.runs.scenario.timing_config import Conditions
from simdist._src.runs.sweep.grid import expand_grid

if TYPE_CHECKING:
    from simdist._src.runs.scenario import Scenario


def count_networks[S: Scenario | Conditions](scenarios: Sequence[S], retime: Mapping[str, list[Any]]) -> int:
    """Return the number of networks that ``--retime`` asks for.

    Raises:
        InputError: if a key affects more than timing, or a value is invalid.
    """
    try:
        check_timing_keys(retime)
        return max(len(expand_grid(scenario, retime)) for scenario in scenarios) if retime else 0
    except InputError as error:
        raise InputError(f"--retime: {error}") from error


def check_retiming(scenario: Scenario, retime: Mapping[str, list[Any]]) -> None:
    """Raise InputError if the run of one scenario could not be retimed as asked."""
    if count_networks([scenario], retime) and not scenario.schedule.timeless:
        raise InputError(
            f"--retime: got schedule {scenario.schedule.name!r}, whose losses depend on network timing; expected "
            "`simdist sweep --over`, which trains on each network"
        )


def retime_trained(runs: Mapping[Path, Scenario], retime: Mapping[str, list[Any]]) -> list[str]:
    """Retime each run folder whose scenario allows it, and return the notes."""
    from simdist._src.runs.retime.runner import retime_runs  # every run imports this module, and few are retimed

    notes = retime_runs([folder for folder, scenario in runs.items() if scenario.schedule.timeless], retime)
    for name in (scenario.schedule.name for scenario in runs.values() if not scenario.schedule.timeless):
        notes.append(f"Runs with schedule {name} are not retimed: their losses depend on network timing.")
    return list(dict.fromkeys(notes))
