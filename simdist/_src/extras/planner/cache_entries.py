"""The entries of the planner's disk cache, which can be read without PyTorch.

An entry is gzipped JSON, which has a checksum and executes nothing. Its key is a hash of all inputs, including the
contents of the files that they name, the code of simdist and the version of PyTorch.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import Any

import simdist
from simdist._src.base.files.named_files import hash_named_files
from simdist._src.base.machine.user_cache import get_cache_folder, store_in_cache
from simdist._src.runs.code_hash import find_references
from simdist._src.runs.replay.events import EventSteps
from simdist._src.runs.replay.lockstep import LockstepSteps
from simdist._src.runs.replay.recording import RecordedSteps
from simdist._src.runs.storage.operation_log import (
    StepCycle,
    parse_event_log,
    parse_wave,
    serialize_event_log,
    serialize_wave,
)

#: Beyond this size, the least recently used entries are deleted.
MAX_BYTES = 32 << 20

_is_caching = ContextVar("is_caching", default=False)


@contextmanager
def caching_recordings(enabled: bool = True) -> Iterator[None]:
    """Use the cache within the block, unless ``SIMDIST_PLAN_CACHE`` is 0. No user's code may have changed simdist's."""
    token = _is_caching.set(enabled and os.environ.get("SIMDIST_PLAN_CACHE") != "0")
    try:
        yield
    finally:
        _is_caching.reset(token)


def is_caching() -> bool:
    """Return whether :func:`caching_recordings` has turned the cache on."""
    return _is_caching.get()


def build_key(*inputs: object) -> str | None:
    """Return the key of a result that depends only on simdist, PyTorch, the plain data ``inputs`` and their files.

    There is none if the inputs name a user's code, or a path that cannot be hashed.
    """
    files = hash_named_files(inputs)
    if None in files.values() or find_references({"inputs": inputs}):
        return None
    return hashlib.sha256(json.dumps([*inputs, files, _hash_code()], sort_keys=True).encode()).hexdigest()


@cache
def _hash_code() -> str:
    digest = hashlib.sha256(version("torch").encode())
    for file in sorted(Path(simdist.__file__).parent.rglob("*.py")):
        digest.update(file.read_bytes())
    return digest.hexdigest()


def read_entry[T](key: str, parse: Callable[[dict[str, Any]], T]) -> T | None:
    """Return the parsed data of an entry, or None if it is missing or damaged."""
    path = _locate(key)
    with suppress(OSError, EOFError, zlib.error, ValueError, LookupError, TypeError, AttributeError):
        data = json.loads(gzip.decompress(path.read_bytes()))
        if data["key"] == key:
            with suppress(OSError):
                path.touch()
            return parse(data)
    return None


def write_entry(key: str, data: dict[str, Any]) -> None:
    """Store plain data under a key. A full or read-only disk only costs the next question time."""
    content = gzip.compress(json.dumps({"key": key, **data}).encode(), compresslevel=1)
    with suppress(OSError):
        store_in_cache(_locate(key), lambda draft: draft.write_bytes(content), len(content), MAX_BYTES)


def _locate(key: str) -> Path:
    return get_cache_folder("plans") / f"{key}.gz"


def serialize_steps(recording: RecordedSteps) -> dict[str, Any]:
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
        "cycle": recording.is_cycle,
    }


def parse_steps(data: dict[str, Any]) -> RecordedSteps:
    """Return the steps that :func:`serialize_steps` has stored."""
    if "program" not in data:
        return EventSteps(parse_event_log(data))
    waves = list(map(parse_wave, data["waves"]))
    steps = [tuple(waves[number] for number in step) for step in data["steps"]]
    program = [steps[number] for number in data["program"]]
    return LockstepSteps(StepCycle(program) if data["cycle"] else program)
