"""What codecs whose size depends on the data mean for a scenario: its kind of engine, and the assumptions of a plan.

``scenario`` is a :class:`simdist._src.runs.scenario.scenario.Scenario`, whose module imports this one.
"""

from __future__ import annotations

from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.aggregation.touched_rows import TouchedRows
from simdist._src.worker.codecs import VariableLengthCodec
from simdist._src.worker.codecs.config import get_cached_codec, iter_codec_settings


def find_variable_length_codecs(scenario: Any) -> dict[str, VariableLengthCodec]:
    """Return the scenario's variable-length codecs, by the dotted key of the setting that selects each."""
    kinds = type(scenario.wire).model_fields
    settings = [(f"wire.{kind}", text) for kind, text in scenario.codecs.items() if kind in kinds]
    for section in ("compression", "optimizer", "schedule"):
        settings += iter_codec_settings(getattr(scenario, section), section)
    return {key: codec for key, text in settings if isinstance(codec := get_cached_codec(text), VariableLengthCodec)}


def has_unequal_payloads(scenario: Any) -> bool:
    """Return whether the size of a collective can differ between process groups, or between stacked workers.

    The ranks of one process group pad their payloads to a common size, so a mesh with a single group is not affected.
    """
    mesh = scenario.mesh
    # Tensor parallelism is only planned, and a plan assumes equal sizes.
    if mesh.tensor == 1 and min(mesh.replicas, mesh.shards) > 1 and _sends_touched_rows(scenario):
        return True
    several = mesh.tensor == 1 and (scenario.engine.stacked or min(mesh.replicas, mesh.shards) > 1)
    return bool(several and find_variable_length_codecs(scenario))


def _sends_touched_rows(scenario: Any) -> bool:
    method = scenario.compression.replicas or getattr(scenario.schedule, "compression", None)
    parts = method.list_compressors() if isinstance(method, Aggregation) else []
    return any(isinstance(part, TouchedRows) for part in parts)


def review_expected_ratios(scenario: Any) -> list[str]:
    """Return a note for each compression ratio that a plan assumes.

    Raises:
        InputError: if a variable-length codec has no ``expected_ratio``.
    """
    notes = []
    for key, codec in find_variable_length_codecs(scenario).items():
        try:
            codec.estimate_size(1)
        except InputError as error:
            raise InputError(f"{key}: {error}") from None
        notes.append(
            f"{key}: the size of {codec.name} depends on the data; this plan assumes that every message is "
            f"{codec.expected_ratio:g} times smaller than in float32 (expected_ratio)"
        )
    return notes
