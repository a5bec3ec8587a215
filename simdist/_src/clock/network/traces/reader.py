"""A reader for bandwidth trace files in all supported formats."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

import numpy as np

from simdist._src.base.errors import InputError
from simdist._src.base.files.csv_reader import CsvTable, Row, parse_csv_table, read_table_text
from simdist._src.base.files.iperf3_reader import is_iperf3_output
from simdist._src.clock.network.array_types import Floats
from simdist._src.clock.network.traces import iperf3, mahimahi
from simdist._src.clock.network.traces.columns import (
    TraceColumn,
    explain_heading,
    is_unitless_number,
    parse_heading,
    parse_rate_unit,
    parse_time_unit,
)
from simdist._src.clock.network.traces.config import BandwidthTrace

TraceFormat: TypeAlias = Literal["csv", "columns", "mahimahi", "iperf3"]

_EXPECTED = "expected the columns seconds and bandwidth (or factor), and optionally link"
#: A first time of at least this many seconds (the year 1973) is treated as a Unix timestamp.
_MIN_TIMESTAMP = Decimal(10) ** 8
#: Too large for a Unix timestamp in seconds (the year 5138).
_MAX_TIMESTAMP = Decimal(10) ** 11
#: A larger factor is probably a percentage.
_MAX_FACTOR = 10
#: iperf3 identifies itself within this many characters.
_HEAD_CHARACTERS = 10_000


@dataclass
class LinkSeries:
    """The piecewise-constant trace values for one link name or pattern.

    Attributes:
        link: the link name or pattern; None for the slow links.
        absolute: whether values are in bit/s rather than fractions of the nominal bandwidth.
        max_unitless_value: the largest value that had no declared unit and was assumed to be in bit/s.
        times: increasing start times in seconds.
        values: the value from each start time on.
        last_row_location: file and line of the last row, for error messages.
    """

    link: str | None
    absolute: bool
    max_unitless_value: float = 0.0
    times: list[float] = field(default_factory=list)
    values: list[float] = field(default_factory=list)
    last_row_location: str = ""


class ParsedTrace(NamedTuple):
    """A parsed trace, its period in seconds (None if it does not repeat), and notes on ignored parts of the file."""

    series: list[LinkSeries]
    period: float | None
    notes: tuple[str, ...] = ()


def read_trace_file(trace: BandwidthTrace) -> ParsedTrace:
    """Read and validate a bandwidth trace file.

    Raises:
        InputError: if the file is unreadable or malformed, does not start at time zero, leaves a link down permanently,
            or conflicts with the trace settings.
    """
    parsed = _parse(trace, read_table_text(Path(trace.path), "network.trace"))
    if trace.link not in (None, "*") and any(series.link not in (None, "*") for series in parsed.series):
        raise InputError(f"network.trace.link: got {trace.link!r}; expected null, because {trace.path} names its links")
    named = (
        track if track.link not in (None, "*") else replace(track, link=trace.link or track.link)
        for track in parsed.series
    )
    return parsed._replace(series=[*named])


@lru_cache(maxsize=1)
def _parse(trace: BandwidthTrace, text: str) -> ParsedTrace:
    """Parse a bandwidth trace; cached because validating, running and re-simulating each rebuild the network."""
    if trace.format == "iperf3" or (trace.format == "auto" and is_iperf3_output(text[:_HEAD_CHARACTERS])):
        _check_settings(trace, "iperf3")
        starts, goodputs, notes = iperf3.parse_intervals(text, trace.path, trace.period)
        return ParsedTrace([LinkSeries(None, True, 0.0, starts, goodputs)], trace.period, notes)
    times = mahimahi.parse_bare_times(text) if trace.format in ("auto", "mahimahi") else None
    if times is None:
        is_header = _is_header if trace.format in ("auto", "csv") else None
        sheet = parse_csv_table(text, Path(trace.path), "network.trace", trace.decimal, is_header)
        format = _detect_format(sheet) if trace.format == "auto" else trace.format
        if format != "mahimahi":
            return _parse_table(trace, sheet, format)
        times = mahimahi.parse_times(sheet)
    _check_settings(trace, "mahimahi")
    rates = mahimahi.compute_binned_rates(
        times, trace.path, mahimahi.DEFAULT_BIN_SECONDS if trace.bin is None else trace.bin
    )
    return ParsedTrace([LinkSeries(None, True, 0.0, rates.times, rates.rates)], rates.period)


def _parse_table(trace: BandwidthTrace, sheet: CsvTable, format: TraceFormat) -> ParsedTrace:
    _check_settings(trace, format)
    columns = _columns_from_header(sheet) if format == "csv" else dict(enumerate(_columns_without_header(trace, sheet)))
    time, value, *link = (_apply_unit(trace, sheet, column) for column in columns.values())
    sheet = sheet.select(list(columns), _EXPECTED, None if format == "csv" else (time.heading, value.heading))
    series = _group_series(trace, sheet, time, value, by_link=bool(link))
    for track in series:
        comes_up = any(track.values) if trace.period is not None else track.values[-1] > 0
        if not comes_up:
            raise InputError(
                f"{track.last_row_location}: got a trace that leaves {track.link or '*'!r} down permanently; "
                "expected a last row above zero, or network.trace.period and some row above zero"
            )
    return ParsedTrace(series, trace.period, sheet.notes)


def _detect_format(sheet: CsvTable) -> TraceFormat:
    """Detect the trace format from row 1: ``mahimahi`` (one number), ``columns`` (several) or ``csv`` (a header)."""
    if not sheet.headings or not all(cell[:1] in "+-.0123456789" for cell in sheet.headings):
        return "csv"
    return "mahimahi" if len(sheet.headings) == 1 else "columns"


def _check_settings(trace: BandwidthTrace, format: TraceFormat) -> None:
    table_keys = ("unit", "time_unit", "from_first_row", "period")
    given = next((key for key in table_keys if getattr(trace, key) not in (None, False)), None)
    if format == "mahimahi" and given is not None:
        raise InputError(
            f"got network.trace.{given} {getattr(trace, given)} with {trace.path}, a mahimahi trace, which has fixed "
            f"units and repeats after its last timestamp; expected no {given}"
        )
    given = next((key for key in (*table_keys[:-1], "decimal") if getattr(trace, key) not in (None, False)), None)
    if format == "iperf3" and given is not None:
        raise InputError(
            f"got network.trace.{given} {getattr(trace, given)} with {trace.path}, the output of iperf3, which states "
            f"its units and starts at zero; expected no {given}"
        )
    if format != "mahimahi" and trace.bin is not None:
        raise InputError(
            f"got network.trace.bin {trace.bin:g} with {trace.path}, whose rows are rates already; expected bin only "
            "with a mahimahi trace (a number of milliseconds in each line)"
        )


def _is_header(row: Row) -> bool:
    kinds = {parsed.kind for parsed in map(parse_heading, row) if parsed is not None}
    return "time" in kinds and not kinds.isdisjoint(("bandwidth", "factor"))


def _columns_from_header(sheet: CsvTable) -> dict[int, TraceColumn]:
    """Map column indices to the time, value and optional link columns of a table with a header, in that order."""
    columns = {index: parsed for index, parsed in enumerate(map(parse_heading, sheet.headings)) if parsed is not None}
    roles = ("time", "bandwidth or factor", "link")
    role_of = {index: parsed.kind if parsed.kind in roles else roles[1] for index, parsed in columns.items()}
    counts = Counter(role_of.values())
    for role in roles:
        if counts[role] > 1 or (not counts[role] and role != "link"):
            hints = "".join(f". {hint}" for hint in map(explain_heading, sheet.headings) if hint and not counts[role])
            cause = f"{counts[role] or 'no'} {role} column{'s' * bool(counts[role])}" if sheet.rows else "an empty file"
            raise InputError(
                f"{sheet.locate_row(0)}: got the columns {', '.join(sheet.headings) or 'none'} ({cause}); "
                f"{_EXPECTED}, or "
                f"other names for them that docs/data.md lists, such as time_ms and throughput_mbps{hints}"
            )
    return {index: columns[index] for role in roles for index in columns if role_of[index] == role}


def _columns_without_header(trace: BandwidthTrace, sheet: CsvTable) -> list[TraceColumn]:
    """Validate a table without a header and return its time and bandwidth columns."""
    if len(sheet.headings) != 2:
        raise InputError(
            f"{sheet.locate_row(0)}: got {len(sheet.headings)} columns without headings; expected two, times and "
            "bandwidths, or a line of headings before them"
        )
    if trace.unit is None and is_unitless_number(sheet.normalize_cell(sheet.headings[1], sheet.locate_row(0))):
        raise InputError(
            f"{sheet.locate_row(0)}: got numbers without headings; expected network.trace.unit for the bandwidths "
            "(Mbit/s "
            "in Pensieve's traces), or a line of headings before them"
        )
    return [TraceColumn("time", "time"), TraceColumn("bandwidth", "bandwidth")]


def _group_series(
    trace: BandwidthTrace, sheet: CsvTable, time: TraceColumn, value: TraceColumn, by_link: bool
) -> list[LinkSeries]:
    """Group rows of (time, value) or (time, value, link) by link."""
    if not sheet.rows:
        raise InputError(f"got {sheet.path} without a row; {_EXPECTED}, and a row at 0 seconds")
    time_cells, value_cells = sheet.normalize_column(0), sheet.normalize_column(1)
    zero = _time_origin(trace, _parse_cell(time, time_cells[0], sheet.locate_row(0)), sheet.locate_row(0))
    times, values = _parse_column(sheet, time, time_cells, zero), _parse_column(sheet, value, value_cells, Decimal(0))
    assumed = np.zeros_like(values)
    if value.kind == "bandwidth" and value.scale is None:
        assumed = np.where([cell[-1].isalpha() for cell in value_cells], 0.0, values)
    groups: dict[str | None, list[int]] = {}
    for index, row in enumerate(sheet.rows):
        groups.setdefault(row[2] if by_link else None, []).append(index)
    series = []
    for link, indices in groups.items():
        rows = np.array(indices)
        _check_times(sheet, link or "*", indices, times[rows], trace.period)
        absolute, highest, last = value.kind == "bandwidth", float(assumed[rows].max()), sheet.locate_row(indices[-1])
        series.append(LinkSeries(link, absolute, highest, times[rows].tolist(), values[rows].tolist(), last))
    for key, spec, cells in (("unit", value, value_cells), ("time_unit", time, time_cells)):
        if getattr(trace, key) is not None and not any(map(is_unitless_number, cells)):
            raise InputError(
                f"got network.trace.{key} {getattr(trace, key)!r} with {sheet.path}, where all values under "
                f"{spec.heading!r} carry their units; expected no {key}"
            )
    return series


def _parse_column(sheet: CsvTable, spec: TraceColumn, cells: list[str], origin: Decimal) -> Floats:
    """Parse a column into bit/s, seconds or dimensionless factors, and subtract ``origin`` from each value."""
    with suppress(ValueError, ArithmeticError):
        values = np.array(spec.parse_cells(cells, origin))
        if values.min() >= 0 and values.max() < math.inf and (spec.kind != "factor" or values.max() <= _MAX_FACTOR):
            return values
    # Convert cell by cell to name the invalid one.
    return np.array([float(_parse_cell(spec, cell, sheet.locate_row(row)) - origin) for row, cell in enumerate(cells)])


def _apply_unit(trace: BandwidthTrace, sheet: CsvTable, spec: TraceColumn) -> TraceColumn:
    """Apply the configured ``unit`` or ``time_unit`` to a column, rejecting a conflict with its heading."""
    key, unit = ("time_unit", trace.time_unit) if spec.kind == "time" else ("unit", trace.unit)
    if unit is None or spec.kind == "link":
        return spec
    if spec.kind == "factor" or spec.scale is not None:
        reason = (
            "are fractions of the links' bandwidths" if spec.kind == "factor" else "have their unit from the heading"
        )
        raise InputError(
            f"got network.trace.{key} {unit!r} with {sheet.path}, whose values under {spec.heading!r} {reason}; "
            f"expected no {key}"
        )
    return replace(spec, scale=parse_time_unit(unit) if spec.kind == "time" else parse_rate_unit(unit))


def _time_origin(trace: BandwidthTrace, first: Decimal, where: str) -> Decimal:
    """Return the trace time that corresponds to the start of the run, given the time of the first row."""
    if first >= _MAX_TIMESTAMP:
        raise InputError(
            f"{where}: got {first:g} seconds, which is too large for a timestamp; expected network.trace.time_unit: "
            "ms (or us, ns), if the timestamps use a smaller unit"
        )
    return first if trace.from_first_row or first >= _MIN_TIMESTAMP else Decimal(0)


def _check_times(sheet: CsvTable, link: str, rows: list[int], times: Floats, period: float | None) -> None:
    """Check that the times of one link start at zero, increase and stay within the period."""
    if times[0] != 0:
        raise InputError(
            f"{sheet.locate_row(rows[0])}: got {times[0]:g} seconds in the first row for {link!r}, which leaves a gap "
            "before it; expected 0, or network.trace.from_first_row: true to count from the first row of the file"
        )
    if (unordered := times[1:] <= times[:-1]).any():
        at = int(unordered.argmax()) + 1
        raise InputError(
            f"{sheet.locate_row(rows[at])}: got {times[at]:g} seconds after {times[at - 1]:g} for {link!r}; expected "
            "increasing times"
        )
    if period is not None and times[-1] >= period:
        at = int(times.searchsorted(period))
        raise InputError(
            f"{sheet.locate_row(rows[at])}: got {times[at]:g} seconds; expected less than network.trace.period "
            f"{period:g}"
        )


def _parse_cell(spec: TraceColumn, cell: str, where: str) -> Decimal:
    try:
        value = spec.parse_cell(cell)
    except ValueError as error:
        raise InputError(f"{where}: {spec.heading}: {error}") from error
    if not value.is_finite() or not 0 <= float(value) < math.inf:
        raise InputError(f"{where}: {spec.heading}: got {cell!r}; expected zero or more")
    if spec.kind == "factor" and value > _MAX_FACTOR:
        raise InputError(
            f"{where}: {spec.heading}: got {cell!r}, which is {float(value):g} times the link's own bandwidth; "
            "expected a fraction, such as 0.8 for 80 %, or a larger network.bandwidth"
        )
    return value
