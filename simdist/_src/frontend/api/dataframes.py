"""Conversion of result tables to pandas DataFrames, importing pandas on first use."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.runs.storage.schemas import read_table

if TYPE_CHECKING:
    from pandas import DataFrame


def read_frame(path: Path) -> DataFrame:
    """Read a Parquet file into a DataFrame. Values that were not measured are NaN.

    Raises:
        InputError: if the file is missing or corrupt.
    """
    frame: DataFrame = read_table(path).to_pandas()
    return frame


def frame_from_rows(rows: Sequence[Mapping[str, Any]]) -> DataFrame:
    """Return a DataFrame with one row per mapping."""
    import pandas

    return pandas.DataFrame([dict(row) for row in rows])


def concat_frames(parts: Iterable[tuple[Mapping[str, Any], DataFrame]]) -> DataFrame:
    """Concatenate DataFrames vertically, prepending to each the constant columns that identify it."""
    import pandas

    labeled = []
    for identifiers, frame in parts:
        columns = {name: [value] * len(frame) for name, value in identifiers.items() if name not in frame}
        labeled.append(pandas.concat([pandas.DataFrame(columns, index=frame.index), frame], axis="columns"))
    return pandas.concat(labeled, ignore_index=True) if labeled else pandas.DataFrame()
