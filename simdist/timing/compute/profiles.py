"""Measured seconds of computing, from a file: they stand in for the roofline where they are given.

A profile is a YAML or JSON file of what one worker computes in one step, and names what was measured::

    forward: {root: 0.8ms, blocks.0: 2.1ms}   # unit by unit, or in all: forward: 5ms
    backward: 9.7ms
    optimizer: {adamw: 1.5ms, muon: 4ms}    # whole updates of runs with that optimizer.name

What it does not name is left to the roofline of the device beside it (compression, clipping, other optimizers), and a
run says so. Seconds of a whole pass are shared among the units in proportion to their roofline times.
``analysis/fidelity/measure_profile.py`` writes such a file.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from simdist.compat.deprecation import warn_deprecated
from simdist.errors import InputError, suggest
from simdist.files.text_reader import read_text
from simdist.files.yaml_io import parse
from simdist.timing.compute.model import OPTIMIZER, PASSES, Profile, check_units
from simdist.units import parse_time

_EXPECTED = "expected seconds under forward, backward or optimizer"


@dataclass(frozen=True)
class ProfileFile:
    """A profile and the file that it is from."""

    path: str
    seconds: Profile

    def check_units(self, units: Iterable[str]) -> None:
        """Raise InputError when the profile names a unit that is none of ``units``."""
        check_units(self.seconds, units, self.path)

    def missing(self, units: Iterable[str], optimizer: str) -> list[str]:
        """Return what a run with these units and this optimizer computes that was not measured."""
        found, every = [], list(units)
        for purpose in PASSES:
            left = [unit for unit in every if {(purpose, unit), (purpose, None)}.isdisjoint(self.seconds)]
            if left:
                found.append(purpose if left == every else f"{purpose} of {', '.join(left)}")
        measured = (OPTIMIZER, optimizer) in self.seconds or (OPTIMIZER, None) in self.seconds
        return found if measured else [*found, f"the update of {optimizer}"]


def read_profile(path: str) -> ProfileFile:
    """Read a profile.

    Raises:
        InputError: for a file that cannot be read, another key, no entry, or a time that is negative or no number; with
            file and key.
    """
    data = parse(read_text(Path(path), "compute.profile", "YAML or JSON file"), path)  # YAML contains JSON
    if not isinstance(data, Mapping) or not data:
        raise InputError(f"{path}: got {data!r}; {_EXPECTED}")
    known = (*PASSES, OPTIMIZER)
    seconds: dict[tuple[str, str | None], float] = {}
    for purpose, value in data.items():
        if purpose not in known:
            raise InputError(f"{path}, {purpose}: got an unknown key; {_EXPECTED}.{suggest(str(purpose), known)}")
        if isinstance(value, Mapping):
            kind = (
                "optimizer names with seconds each" if purpose == OPTIMIZER else "seconds, or units with seconds each"
            )
            if not value:
                raise InputError(f"{path}, {purpose}: got nothing; expected {kind}")
            for name, each in value.items():
                seconds[purpose, str(name)] = _seconds(each, f"{path}, {purpose}.{name}")
        else:
            seconds[purpose, None] = _seconds(value, f"{path}, {purpose}")
            if purpose == OPTIMIZER:
                warn_deprecated(f"`optimizer: {value}` in {path}", f"`optimizer: {{OPTIMIZER_NAME: {value}}}`")
    return ProfileFile(path, seconds)


def _seconds(value: Any, where: str) -> float:
    try:
        found = parse_time(value)
    except ValueError as error:
        raise InputError(f"{where}: {error}") from error
    if found < 0:
        raise InputError(f"{where}: got {value!r}; expected zero or more seconds")
    return found
