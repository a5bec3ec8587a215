"""Parquet tables for re-simulating a run on other networks: built once, then written with each network's times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from simdist.communication.ledger import COLUMNS, Ledger
from simdist.results.io.arrow_arrays import to_arrow, to_arrow_dictionary
from simdist.results.io.recorder import LEDGER_SCHEMA, STEPS_SCHEMA
from simdist.results.io.schemas import damaged_file_error, read_steps, read_table

_TEXT_COLUMNS = [field.name for field in LEDGER_SCHEMA if pa.types.is_string(field.type)]


class StepsTable:
    """The ``steps.parquet`` of a finished run, including user-added columns.

    Columns that are missing from runs of older versions are filled with nulls.

    Attributes:
        step_numbers: the recorded step numbers.

    Raises:
        InputError: if the file is missing or damaged.
    """

    def __init__(self, path: Path) -> None:
        self.step_numbers: list[int] = read_steps(path)["step"].astype(int).tolist()
        table = read_table(path)
        none = pa.nulls(table.num_rows)
        columns = {name: table[name] if name in table.column_names else none for name in STEPS_SCHEMA.names}
        try:
            typed = [
                column if column.type == kind else column.cast(kind)
                for column, kind in zip(columns.values(), STEPS_SCHEMA.types, strict=True)
            ]
            self._table = pa.Table.from_arrays(typed, schema=STEPS_SCHEMA)
        except pa.ArrowException as error:
            raise damaged_file_error(path, error) from error
        for name in table.column_names:
            if name not in columns:
                self._table = self._table.append_column(name, table[name])

    def write(self, path: Path, columns: Mapping[str, Sequence[float]]) -> None:
        """Write the table with some columns replaced."""
        schema, arrays = self._table.schema, self._table.columns
        for name, values in columns.items():
            index = STEPS_SCHEMA.get_field_index(name)
            arrays[index] = to_arrow(values, arrays[index].type)
        pq.write_table(pa.Table.from_arrays(arrays, schema=schema), path, use_dictionary=False)


class LedgerTable:
    """A run's transfer log as an Arrow table, which can be written repeatedly with different start and end times."""

    def __init__(self, ledger: Ledger) -> None:
        steps, entries, indices = ledger.index_rows()
        rows = np.array(indices, dtype=np.intp)
        self._columns = [to_arrow(np.array(steps), pa.int64())]
        for name in COLUMNS[1:-2]:
            kind, values = LEDGER_SCHEMA.field(name).type, [getattr(entry, name) for entry in entries]
            if name in _TEXT_COLUMNS:  # encoding the strings once saves hashing every row on each write
                self._columns.append(to_arrow_dictionary(values, rows))
            else:
                numbers = np.array(values, dtype=np.int64 if pa.types.is_integer(kind) else np.float64)
                self._columns.append(to_arrow(numbers[rows], kind))

    def write(self, path: Path, start: NDArray[Any], end: NDArray[Any]) -> None:
        """Write the table with the given start and end times in seconds, each of shape [rows]."""
        columns = [*self._columns, to_arrow(start, pa.float64()), to_arrow(end, pa.float64())]
        # Without the Arrow schema, readers see plain strings as in a run's own ledger.
        pq.write_table(
            pa.Table.from_arrays(columns, names=COLUMNS),
            path,
            store_schema=False,
            use_dictionary=_TEXT_COLUMNS,
            write_batch_size=2**16,
            write_statistics=False,
        )
