"""Parquet tables for re-simulating a run on other networks: built once, then written with each network's times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from simdist.communication.ledger import Ledger
from simdist.results.io.recorder import LEDGER_SCHEMA, STEPS_SCHEMA
from simdist.results.io.schemas import damaged_file_error, read_steps, read_table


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
            self._table = pa.table(columns).cast(STEPS_SCHEMA)
        except pa.ArrowException as error:
            raise damaged_file_error(path, error) from error
        for name in table.column_names:
            if name not in columns:
                self._table = self._table.append_column(name, table[name])

    def write(self, path: Path, columns: Mapping[str, Sequence[float]]) -> None:
        """Write the table with some columns replaced."""
        table = self._table
        for name, values in columns.items():
            index = STEPS_SCHEMA.get_field_index(name)
            table = table.set_column(index, STEPS_SCHEMA.field(index), pa.array(values, STEPS_SCHEMA.field(index).type))
        pq.write_table(table, path)


class LedgerTable:
    """A run's transfer log as an Arrow table, which can be written repeatedly with different start and end times."""

    def __init__(self, ledger: Ledger) -> None:
        columns: dict[str, Any] = ledger.columns()
        self._table = pa.table(columns, schema=LEDGER_SCHEMA)

    def write(self, path: Path, start: NDArray[Any], end: NDArray[Any]) -> None:
        """Write the table with the given start and end times in seconds, each of shape [rows]."""
        table = self._table
        for name, values in (("start_seconds", start), ("end_seconds", end)):
            index = LEDGER_SCHEMA.get_field_index(name)
            table = table.set_column(index, LEDGER_SCHEMA.field(index), pa.array(values))
        pq.write_table(table, path)
