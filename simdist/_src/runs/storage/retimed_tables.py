"""Parquet tables for re-simulating a run on other networks: built once, then written with each network's times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from simdist._src.clock.communication.ledger import COLUMNS, Ledger, summarize_padding
from simdist._src.runs.storage.arrow_arrays import to_arrow, to_arrow_dictionary
from simdist._src.runs.storage.migration.recordings import fill_padding
from simdist._src.runs.storage.recorder import LEDGER_SCHEMA, STEPS_SCHEMA
from simdist._src.runs.storage.repetition import Repetition
from simdist._src.runs.storage.schemas import damaged_file_error, read_steps, read_table

_TEXT_COLUMNS = [field.name for field in LEDGER_SCHEMA if pa.types.is_string(field.type)]
#: A steps table with more rows is encoded compactly, which would only slow down writing a short one.
_LONG_RUN_STEPS = 10_000
#: Metadata would be half of a short table. Without the Arrow schema, readers also see plain strings, as in a run's own.
_COMPACT = {"compression": "zstd", "store_schema": False, "write_statistics": False}


def to_byte_counts(sizes: NDArray[Any], total: int) -> NDArray[Any]:
    """Return byte counts as int64, or as float64 if ``total`` overflows it, as weeks on a thousand GPUs do."""
    return sizes.astype(np.int64 if total < 2**63 else np.float64)


def write_step_columns(path: Path, columns: Mapping[str, NDArray[Any]]) -> None:
    """Write ``steps.parquet`` from columns of shape [steps]. NaN values and missing columns become null."""
    steps = len(columns["simulated_seconds"])
    given = {"step": np.arange(1, steps + 1), **columns}
    arrays = [
        _convert(given[field.name]) if field.name in given else pa.nulls(steps, field.type) for field in STEPS_SCHEMA
    ]
    _write_steps(path, pa.Table.from_arrays(arrays, names=STEPS_SCHEMA.names))


def _convert(values: NDArray[Any]) -> Any:
    """Return a 1-D array as an Arrow array of the same type, with nulls for NaN."""
    valid = np.packbits(~np.isnan(values), bitorder="little")
    buffers = [pa.py_buffer(valid), pa.py_buffer(np.ascontiguousarray(values))]
    return pa.Array.from_buffers(pa.from_numpy_dtype(values.dtype), len(values), buffers)


def _write_steps(path: Path, table: Any) -> None:
    options: dict[str, Any] = {}
    if table.num_rows > _LONG_RUN_STEPS:
        encodings = {
            name: "DELTA_BINARY_PACKED" if pa.types.is_integer(table[name].type) else "BYTE_STREAM_SPLIT"
            for name in ("step", "train_loss", "val_loss", "simulated_seconds", "sent_bytes_total")
        }
        options = {"column_encoding": encodings}
    pq.write_table(table, path, use_dictionary=False, **options, **_COMPACT)


class StepsTable:
    """The ``steps.parquet`` of a finished run, including user-added columns.

    Columns that are missing from runs of older versions are filled with nulls.

    Attributes:
        step_numbers: the recorded step numbers.

    Raises:
        InputError: if the file is missing or damaged.
    """

    def __init__(self, path: Path) -> None:
        stored = read_steps(path)
        self.step_numbers: list[int] = stored["step"].astype(int).tolist()
        table = read_table(path)
        none = pa.nulls(table.num_rows)
        columns = {name: table[name] if name in table.column_names else none for name in STEPS_SCHEMA.names}
        if stored["sent_bytes_total"][-1] >= 2**63:  # it cannot be cast, and every replay replaces it
            columns["sent_bytes_total"] = none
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

    def write(self, path: Path, columns: Mapping[str, Sequence[float] | NDArray[Any]]) -> None:
        """Write the table with some columns replaced."""
        arrays = self._table.columns
        for name, values in columns.items():
            index = STEPS_SCHEMA.get_field_index(name)
            arrays[index] = _convert(values) if isinstance(values, np.ndarray) else to_arrow(values, arrays[index].type)
        _write_steps(path, pa.Table.from_arrays(arrays, names=self._table.column_names))


class LedgerTable:
    """A run's transfer log as an Arrow table, which can be written repeatedly with different start and end times.

    Args:
        repetition: if given, a row stands for as many transfers as its column ``repeats`` says. Its step is that of the
            first one, and its sent bytes cover all, so that they add up to the run's.
    """

    def __init__(self, ledger: Ledger, repetition: Repetition | None = None) -> None:
        counted = ledger.count_entries(repetition.count_occurrences if repetition else None)
        self.padding = summarize_padding(fill_padding(counted))
        steps, entries, indices = ledger.index_rows()
        rows = np.array(indices, dtype=np.intp)
        numbers: dict[str, NDArray[Any]] = {"step": np.array(steps, dtype=np.int64)}
        self._columns: dict[str, Any] = dict.fromkeys(COLUMNS)
        for name in COLUMNS[1:-2]:
            kind, values = LEDGER_SCHEMA.field(name).type, [getattr(entry, name) for entry in entries]
            if name in _TEXT_COLUMNS:  # encoding the strings once saves hashing every row on each write
                self._columns[name] = to_arrow_dictionary(values, rows)
            else:
                numbers[name] = np.array(values, dtype=np.int64 if pa.types.is_integer(kind) else np.float64)[rows]
        if repetition is not None:
            repeats = np.array(list(map(repetition.count_occurrences, steps)), dtype=np.int64)
            sent = numbers["sent_bytes_total"].astype(object) * repeats
            numbers["sent_bytes_total"] = to_byte_counts(sent, sent.sum())
            numbers["sent_bytes_per_worker"] *= repeats
            numbers |= {"step": repetition.locate(numbers["step"]), "repeats": repeats}
        self._columns |= {name: _convert(values) for name, values in numbers.items()}

    def write(self, path: Path, start: NDArray[Any], end: NDArray[Any]) -> None:
        """Write the table with the given start and end times in seconds, each of shape [rows]."""
        times = {"start_seconds": to_arrow(start, pa.float64()), "end_seconds": to_arrow(end, pa.float64())}
        columns = self._columns | times
        table = pa.Table.from_arrays([*columns.values()], names=[*columns])
        pq.write_table(table, path, use_dictionary=_TEXT_COLUMNS, write_batch_size=2**16, **_COMPACT)
