"""Compute profiles: files of measured times that replace the roofline estimate.

A profile is a YAML or JSON file with one worker's compute times for one step::

    forward: {root: 0.8ms, blocks.0: 2.1ms}   # per FSDP unit, or in total: forward: 5ms
    backward: 9.7ms
    optimizer: {adamw: 1.5ms, muon: 4ms}    # the full update, by optimizer.name

Anything not listed (compression, clipping, other optimizers) falls back to the roofline estimate of the configured
device, and the run reports this. A total for a pass is divided among the units in proportion to their roofline times.

``simdist measure`` writes a file with a profile for each of its ``methods``. These times are means over the steps, and
``optimizer`` covers everything but the passes, including codecs and outer steps. ``host`` is the CPU time of
the collectives beyond that of the link. It is added to the forward pass, which nothing overlaps with on a CPU.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.files.text_reader import read_text
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.units import parse_time
from simdist._src.clock.timing.compute.roofline import OPTIMIZER, PASSES, Profile, check_units

_EXPECTED = "expected seconds under forward, backward or optimizer"
_parse_once = lru_cache(maxsize=4)(parse_yaml)


class MethodProfile(NamedTuple):
    """The times that ``simdist measure`` found for a scenario, which is given as plain data.

    Attributes:
        forward_flops: of one worker's step, which tell a model from its edited code. None if they are unknown.
    """

    scenario: Mapping[str, Any]
    seconds: Profile
    forward_flops: float | None = None


@dataclass(frozen=True)
class ProfileFile:
    """Measured compute times (a profile) and the path of the file that they were read from."""

    path: str
    seconds: Profile
    #: The profiles of ``simdist measure`` by label, in which case ``seconds`` is empty.
    methods: Mapping[str, MethodProfile] = field(default_factory=dict)

    @property
    def is_from_cpu(self) -> bool:
        """Whether ``simdist measure`` took the times on a CPU."""
        engines = (method.scenario.get("engine") for method in self.methods.values())
        return any(isinstance(engine, Mapping) and engine.get("device") == "cpu" for engine in engines)

    def check_units(self, units: Iterable[str]) -> None:
        """Raise InputError if the file has a time for an FSDP unit that is not in ``units``."""
        check_units(self.seconds, units, self.path)

    def list_unmeasured(self, units: Iterable[str], optimizer: str) -> list[str]:
        """List which of the forward pass, backward pass and optimizer update have no measured time in the file."""
        missing, all_units = [], list(units)
        for purpose in PASSES:
            unmeasured = [unit for unit in all_units if {(purpose, unit), (purpose, None)}.isdisjoint(self.seconds)]
            if unmeasured:
                missing.append(purpose if unmeasured == all_units else f"{purpose} of {', '.join(unmeasured)}")
        measured = (OPTIMIZER, optimizer) in self.seconds or (OPTIMIZER, None) in self.seconds
        return missing if measured else [*missing, f"the update of {optimizer}"]


def read_profile(path: str) -> ProfileFile:
    """Read measured forward, backward and optimizer times from a YAML or JSON file.

    Raises:
        InputError: if the file is unreadable or empty, or has an unknown key or an invalid or negative time; the
            message names the file and key.
    """
    data = _parse_once(read_text(Path(path), "compute.profile", "YAML or JSON file"), path)  # JSON is a subset of YAML
    if not isinstance(data, Mapping) or not data:
        raise InputError(f"{path}: got {data!r}; {_EXPECTED}")
    if "methods" in data:
        return ProfileFile(path, {}, _parse_methods(data["methods"], path))
    known = (*PASSES, OPTIMIZER)
    seconds: dict[tuple[str, str | None], float] = {}
    for purpose, value in data.items():
        if purpose not in known:
            raise InputError(f"{path}, {purpose}: got an unknown key; {_EXPECTED}.{suggest(str(purpose), known)}")
        if isinstance(value, Mapping):
            kind = "a time per optimizer name" if purpose == OPTIMIZER else "a total time, or a time per unit"
            if not value:
                raise InputError(f"{path}, {purpose}: got nothing; expected {kind}")
            for name, each in value.items():
                seconds[purpose, str(name)] = _parse_seconds(each, f"{path}, {purpose}.{name}")
        else:
            seconds[purpose, None] = _parse_seconds(value, f"{path}, {purpose}")
    return ProfileFile(path, seconds)


def _parse_methods(entries: Any, path: str) -> dict[str, MethodProfile]:
    methods = {}
    for label, entry in entries.items() if isinstance(entries, Mapping) else ():
        # A job that failed leaves methods without a profile.
        if isinstance(entry, Mapping) and all(isinstance(entry.get(key), Mapping) for key in ("scenario", "profile")):
            seconds: dict[tuple[str, str | None], float] = {
                (purpose, None): _parse_seconds(entry["profile"].get(purpose), f"{path}, {label}, {purpose}")
                for purpose in (*PASSES, OPTIMIZER)
            }
            seconds["forward", None] += _parse_seconds(entry["profile"].get("host", 0), f"{path}, {label}, host")
            flops = entry.get("forward_flops")
            if not isinstance(flops, int | float | None):
                raise InputError(f"{path}, {label}, forward_flops: got {flops!r}; expected a number")
            methods[label] = MethodProfile(entry["scenario"], seconds, flops)
    if not methods:
        raise InputError(f"{path}, methods: got none with a profile; expected the file of a finished `simdist measure`")
    return methods


def _parse_seconds(value: Any, where: str) -> float:
    try:
        seconds = parse_time(value)
    except ValueError as error:
        raise InputError(f"{where}: {error}") from error
    if seconds < 0:
        raise InputError(f"{where}: got {value!r}; expected zero or more seconds")
    return seconds
