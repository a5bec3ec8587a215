"""The schema of ``trace.json``, and its validation."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, TypedDict

from pydantic import Field, ValidationError

from simdist._src.runs.storage.perfetto import LINK_LOAD_KEY
from simdist._src.runs.storage.schemas import Amount, Count, FileSchema, damaged_file_error, read_json


class TraceEvent(TypedDict, total=False):
    """An event in Chrome's trace format; a TypedDict because a trace may hold 100,000 of them."""

    ph: str
    name: str
    pid: Count
    tid: Count
    ts: Amount
    dur: Amount
    args: dict[str, Any]


class PipelineMetadata(FileSchema):
    """Schema of ``otherData.pipeline``, which only the trace of a run with several stages has.

    Attributes:
        workers: for each stage, its worker in replica 0 and shard 0.
        steps: the last step that the trace holds in full.
    """

    workers: Annotated[list[Count], Field(min_length=2)]
    steps: Count


class TraceMetadata(FileSchema):
    """Schema of the ``otherData`` section of ``trace.json``."""

    links: str = ""
    load: dict[str, Annotated[float, Field(ge=0, le=1e9)]] | None = Field(None, alias=LINK_LOAD_KEY)
    pipeline: PipelineMetadata | None = None


class TraceSchema(FileSchema):
    """Schema of ``trace.json``."""

    traceEvents: list[TraceEvent] = Field(default_factory=list)
    otherData: TraceMetadata = Field(default_factory=TraceMetadata)


def read_trace(path: Path) -> TraceSchema:
    """Read ``trace.json``.

    Raises:
        InputError: if the file is missing or damaged.
    """
    try:
        return TraceSchema.model_validate(read_json(path, FileSchema))
    except ValidationError as error:
        raise damaged_file_error(path, "it is not a simdist trace") from error
