"""Conversions through buffers equal pyarrow's own."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from simdist._src.runs.storage.arrow_arrays import to_arrow, to_arrow_dictionary, to_arrow_table, to_float64


@pytest.mark.parametrize("kind", [pa.int8(), pa.uint32(), pa.int64(), pa.float32(), pa.float64()])
@pytest.mark.parametrize("values", [[], [3, 1, 2], [1, None, 3, 4, 5, 6, 7, 8, 9, None, 11]])
def test_numbers_survive_the_round_trip(values: list[int | None], kind: Any) -> None:
    array = to_arrow(values, kind)
    assert array.equals(pa.array(values, kind))
    column = pa.chunked_array([array, array[:0], array[1:]], kind)
    np.testing.assert_array_equal(to_float64(column), np.array(column.to_pylist(), dtype=np.float64))


def test_a_column_of_nulls_becomes_nan() -> None:
    np.testing.assert_array_equal(to_float64(pa.chunked_array([pa.nulls(2)])), [np.nan, np.nan])


def test_strings_are_selected_by_row() -> None:
    array = to_arrow_dictionary(["é", "", "é", "b"], np.array([3, 0, 1, 2]))
    assert array.to_pylist() == ["b", "é", "", "é"]
    assert len(array.dictionary) == 3


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (pa.int64(), [2**62 + 1, None, -3, *range(9), None]),
        (pa.float64(), [0.1, None, 2, np.float64(1e-300), float("inf")]),
        (pa.float64(), [None, None]),
        (pa.string(), ["blocks.0", "", "größe"]),
        (pa.string(), ["a", None]),
        (pa.string(), []),
        (pa.bool_(), [True, None]),
    ],
)
def test_table_equals_that_of_pyarrow(kind, values):
    schema = pa.schema([("x", kind)])
    table = to_arrow_table({"x": values}, schema)
    table.validate(full=True)
    assert table.equals(pa.table({"x": values}, schema=schema))


def test_table_rejects_a_string_in_a_column_of_numbers():
    with pytest.raises(pa.ArrowInvalid):
        to_arrow_table({"x": ["1.5"]}, pa.schema([("x", pa.float64())]))
