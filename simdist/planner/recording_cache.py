"""A disk cache of the dry runs of built-in methods on built-in models, for the next ``simdist plan``.

A dry run does not depend on the network, so a question about another link finds all of them here. An entry is gzipped
JSON, which has a checksum and executes nothing. Its name is a hash of all inputs, including simdist's code.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import warnings
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import torch

import simdist
from simdist.machine.user_cache import get_cache_folder, store_in_cache
from simdist.planner.steps import StepEstimates
from simdist.results.io.operation_log import parse_event_log, parse_wave, serialize_event_log, serialize_wave
from simdist.runs.code_hash import find_references
from simdist.runs.replay.events import EventSteps
from simdist.runs.replay.lockstep import LockstepSteps
from simdist.runs.replay.recording import RecordedSteps
from simdist.scenario import Scenario
from simdist.scenario.stacking import iter_settings
from simdist.settings import is_built_in
from simdist.workloads.decoder import Decoder

#: Beyond this size, the least recently used entries are deleted.
MAX_BYTES = 32 << 20
#: Sections that only a replay reads.
_TIMING_SECTIONS = {"network", "overlap"}

_is_enabled = ContextVar("is_enabled", default=False)


@contextmanager
def caching_recordings(enabled: bool = True) -> Iterator[None]:
    """Use the cache within the block, unless ``SIMDIST_PLAN_CACHE`` is 0. No user's code may have changed simdist's."""
    token = _is_enabled.set(enabled and os.environ.get("SIMDIST_PLAN_CACHE") != "0")
    try:
        yield
    finally:
        _is_enabled.reset(token)


def load_or_record(scenario: Scenario, record: Callable[[], StepEstimates]) -> StepEstimates:
    """Return the dry run of a scenario from the cache, or else from ``record``."""
    key = _build_key(scenario) if _is_enabled.get() else None
    if key is None:
        return record()
    path = get_cache_folder("plans") / f"{key}.gz"
    with suppress(OSError, EOFError, zlib.error, ValueError, LookupError, TypeError, AttributeError):
        data = json.loads(gzip.decompress(path.read_bytes()))
        if data["key"] == key:
            found = StepEstimates(_parse_steps(data["steps"]), data["held"], tuple(data["notes"]))
            with suppress(OSError):
                path.touch()
            return found
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        recorded = record()
    for warning in caught:
        warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
    if not caught:  # a later question would miss the warnings
        data = {"steps": _serialize_steps(recorded.recording), "held": recorded.held, "notes": recorded.notes}
        content = gzip.compress(json.dumps({"key": key, **data}).encode(), compresslevel=1)
        with suppress(OSError):  # a full or read-only disk only costs time
            store_in_cache(path, lambda draft: draft.write_bytes(content), len(content), MAX_BYTES)
    return recorded


def _build_key(scenario: Scenario) -> str | None:
    """Return the hash of a dry run's inputs, or None if they include files or code from outside simdist."""
    if type(scenario.workload) is not Decoder or not all(map(is_built_in, iter_settings(scenario))):
        return None
    settings = scenario.model_dump(mode="json", exclude=_TIMING_SECTIONS)
    if find_references(settings):
        return None
    inputs = settings, scenario.lockstep, torch.__version__, _hash_source()
    return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()


@cache
def _hash_source() -> str:
    digest = hashlib.sha256()
    for file in sorted(Path(simdist.__file__).parent.rglob("*.py")):
        digest.update(file.read_bytes())
    return digest.hexdigest()


def _serialize_steps(recording: RecordedSteps) -> dict[str, Any]:
    """Return plain data that keeps which steps and waves are one object, since sums over them round by that."""
    if isinstance(recording, EventSteps):
        return serialize_event_log(recording.stored)
    program = recording.busiest_ops
    steps = {id(step): step for step in program}
    waves = {id(wave): wave for step in steps.values() for wave in step}
    step_numbers = {key: number for number, key in enumerate(steps)}
    wave_numbers = {key: number for number, key in enumerate(waves)}
    return {
        "waves": list(map(serialize_wave, waves.values())),
        "steps": [[wave_numbers[id(wave)] for wave in step] for step in steps.values()],
        "program": [step_numbers[id(step)] for step in program],
    }


def _parse_steps(data: dict[str, Any]) -> RecordedSteps:
    if "program" not in data:
        return EventSteps(parse_event_log(data))
    waves = list(map(parse_wave, data["waves"]))
    steps = [tuple(waves[number] for number in step) for step in data["steps"]]
    return LockstepSteps([steps[number] for number in data["program"]])
