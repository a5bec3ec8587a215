"""The door to pandas: tables of run folders as frames."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist.results.io.schemas import read_table

if TYPE_CHECKING:
    from pandas import DataFrame


def read_frame(path: Path) -> DataFrame:
    """Return a Parquet file as a frame; what was not measured is NaN.

    Raises:
        InputError: for a file that is missing or damaged.
    """
    frame: DataFrame = read_table(path).to_pandas()
    return frame


def frame_of(rows: Sequence[Mapping[str, Any]]) -> DataFrame:
    """Return a frame with a row for each mapping."""
    import pandas

    return pandas.DataFrame([dict(row) for row in rows])


def stacked(parts: Iterable[tuple[Mapping[str, Any], DataFrame]]) -> DataFrame:
    """Return frames one below the other, each behind columns that tell it from the others."""
    import pandas

    marked = []
    for marks, frame in parts:
        columns = {name: [value] * len(frame) for name, value in marks.items() if name not in frame}
        marked.append(pandas.concat([pandas.DataFrame(columns, index=frame.index), frame], axis="columns"))
    return pandas.concat(marked, ignore_index=True) if marked else pandas.DataFrame()
