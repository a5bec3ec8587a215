"""A disk cache of the dry runs and searches of built-in methods on built-in models, for the next ``simdist plan``.

A dry run does not depend on the network, so a question about another link finds it here too.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

from pydantic import TypeAdapter

from simdist._src.base.settings import is_built_in
from simdist._src.extras.planner.cache_entries import (
    build_key,
    is_caching,
    parse_steps,
    read_entry,
    serialize_steps,
    write_entry,
)
from simdist._src.extras.planner.steps import StepEstimates
from simdist._src.models.decoder import Decoder
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import has_default_steps
from simdist._src.runs.scenario.stacking import iter_settings

#: Sections that only a replay reads.
_TIMING_SECTIONS = {"network", "overlap"}


def load_or_record(scenario: Scenario, record: Callable[[], StepEstimates]) -> StepEstimates:
    """Return the dry run of a scenario from the cache, or else from ``record``."""
    key = find_recording_key(scenario)
    if key is None:
        return record()
    if (found := read_entry(key, _parse_estimates)) is not None:
        return found
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        recorded = record()
    for warning in caught:
        warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
    if not caught:  # a later question would miss the warnings
        startup = [(serialize_steps(part), repeats) for part, repeats in recorded.startup]
        steps = serialize_steps(recorded.recording)
        write_entry(key, {"steps": steps, "held": recorded.held, "notes": recorded.notes, "startup": startup})
    return recorded


def load_or_compute[T](kind: type[T], scenario: Scenario, question: object, compute: Callable[[], T]) -> T:
    """Return a result of type ``kind`` from the cache, or else from ``compute``.

    Args:
        question: plain data that identifies the result, together with ``scenario``.
    """
    recording = find_recording_key(scenario)
    key = recording and build_key(recording, scenario.model_dump(mode="json", include=_TIMING_SECTIONS), question)
    if key is None:
        return compute()
    adapter = TypeAdapter(kind)
    if found := read_entry(key, lambda data: [adapter.validate_python(data["result"])]):
        return found[0]
    result = compute()
    write_entry(key, {"result": adapter.dump_python(result, mode="json")})
    return result


def _parse_estimates(data: dict[str, Any]) -> StepEstimates:
    startup = tuple((parse_steps(part), repeats) for part, repeats in data["startup"])
    return StepEstimates(parse_steps(data["steps"]), data["held"], tuple(data["notes"]), startup)


def normalize_steps(scenario: Scenario) -> Scenario:
    """Return a scenario that is equal before and after a plan has chosen its steps, as the key of a cache."""
    return scenario.model_copy(update={"steps": 0}) if has_default_steps(scenario) else scenario


def find_recording_key(scenario: Scenario) -> str | None:
    """Return the key of a dry run, or None if the cache is off or the run's inputs cannot be hashed."""
    if not is_caching() or type(scenario.workload) is not Decoder:
        return None
    if not all(map(is_built_in, iter_settings(scenario))):
        return None
    settings = normalize_steps(scenario).model_dump(mode="json", exclude=_TIMING_SECTIONS)
    return build_key(settings, scenario.lockstep)
