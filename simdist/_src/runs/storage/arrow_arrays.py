"""Conversion between NumPy and Arrow arrays through their buffers.

``pyarrow.array`` and ``Array.to_numpy`` import pandas, which takes longer than retiming a run on dozens of networks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import NoneType
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

#: Beyond this many rows, Arrow's own conversion saves more time than importing pandas takes.
_MAX_ROWS = 100_000


def to_arrow(values: Sequence[Any] | NDArray[Any], kind: Any) -> Any:
    """Return numbers as an Arrow array of the integer or floating-point type ``kind``. None becomes null."""
    validity = None
    if not isinstance(values, np.ndarray) and None in values:
        validity = pa.py_buffer(np.packbits([value is not None for value in values], bitorder="little"))
        values = [0 if value is None else value for value in values]
    data = np.ascontiguousarray(values, dtype=_numpy_dtype(kind))
    return pa.Array.from_buffers(kind, len(data), [validity, pa.py_buffer(data)])


def to_arrow_table(columns: Mapping[str, Sequence[Any]], schema: Any) -> Any:
    """Return ``pyarrow.table(columns, schema=schema)``."""
    if any(len(values) > _MAX_ROWS for values in columns.values()):
        return pa.table(columns, schema=schema)
    return pa.Table.from_arrays([_to_column(columns[field.name], field.type) for field in schema], schema=schema)


def _to_column(values: Sequence[Any], kind: Any) -> Any:
    types = set(map(type, values))
    if kind == pa.string() and types <= {str}:
        return _to_strings(values)
    if kind == pa.int64() and types <= {int, NoneType}:
        return to_arrow(values, kind)
    if kind == pa.float64() and types <= {int, float, np.float64, NoneType}:
        return to_arrow(values, kind)
    # NumPy would convert other values without Arrow's checks.
    return pa.array(values, kind)


def to_arrow_dictionary(values: Sequence[str], rows: NDArray[np.intp]) -> Any:
    """Return the strings ``values[row]`` for each of ``rows`` as a dictionary-encoded Arrow array."""
    codes: dict[str, int] = {}
    indices = np.array([codes.setdefault(value, len(codes)) for value in values], dtype=np.int32)[rows]
    return pa.DictionaryArray.from_arrays(to_arrow(indices, pa.int32()), _to_strings([*codes]))


def _to_strings(values: Sequence[str]) -> Any:
    texts = [value.encode() for value in values]
    offsets = np.cumsum([0, *map(len, texts)], dtype=np.int32)
    return pa.Array.from_buffers(pa.string(), len(texts), [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(texts))])


def to_float64(column: Any) -> NDArray[np.float64]:
    """Return a chunked Arrow array of integers, floating-point numbers or nulls as float64, with NaN for nulls."""
    if pa.types.is_null(column.type):
        return np.full(len(column), np.nan)
    result, first = np.empty(len(column)), 0
    for chunk in filter(len, column.chunks):
        (validity, data), end = chunk.buffers(), chunk.offset + len(chunk)
        values, first = result[first : first + len(chunk)], first + len(chunk)
        values[:] = np.frombuffer(data, _numpy_dtype(chunk.type), end)[chunk.offset :]
        if chunk.null_count:
            valid = np.unpackbits(np.frombuffer(validity, np.uint8), count=end, bitorder="little")
            values[valid[chunk.offset :] == 0] = np.nan
    return result


def _numpy_dtype(kind: Any) -> np.dtype[Any]:
    letter = "f" if pa.types.is_floating(kind) else "i" if pa.types.is_signed_integer(kind) else "u"
    return np.dtype(f"{letter}{kind.bit_width // 8}")
